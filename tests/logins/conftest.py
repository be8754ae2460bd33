import pytest

from harness import RabbitMQ, Warren


@pytest.fixture(scope="module", params=[Warren, RabbitMQ], ids=["warren", "rabbitmq"])
def kind(request):
    """A test that uses this fixture runs against both brokers."""
    return request.param


def pytest_terminal_summary(terminalreporter):
    """The line that tests/run.sh counts."""
    passed, *others = (
        len(terminalreporter.stats.get(kind, []))
        for kind in ("passed", "failed", "error", "skipped")
    )
    terminalreporter.write_line("%d passed, %d failed" % (passed, sum(others)))
