"""What all cases share. Each leaves no container, volume or network behind."""

import signal
import subprocess

import pytest

# A shell's background job ignores SIGINT. With a handler, the tutorials do not inherit that, and end at Ctrl-C.
signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(autouse=True)
def clean_engine(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    failures = request.session.testsfailed
    yield
    listed = subprocess.check_output(
        ["docker", "ps", "-a", "--format", "{{.Names}}"], text=True
    ).split()
    for name in listed if request.session.testsfailed > failures else []:
        print("The log of", name, flush=True)
        subprocess.run(["docker", "logs", "--tail", "25", name])
    for command in (["rm", "-f", *listed], ["volume", "prune", "-f"], ["network", "prune", "-f"]):
        subprocess.run(["docker", *command], capture_output=True)
    # Newer engines only prune volumes without a name.
    subprocess.run(
        "docker volume ls -q | xargs -r docker volume rm", shell=True, capture_output=True
    )


def pytest_terminal_summary(terminalreporter):
    """The line that tests/run.sh counts."""
    passed, *others = (
        len(terminalreporter.stats.get(kind, []))
        for kind in ("passed", "failed", "error", "skipped")
    )
    terminalreporter.write_line("%d passed, %d failed" % (passed, sum(others)))
