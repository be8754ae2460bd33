"""The files of a release: their names, checksums and licence notices, and what `deploy/package.sh release` refuses."""

import os
import re
import shutil
import sys
import tomllib
from pathlib import Path

import pytest
from engine import CACHE, PROGRAM, TOP, WORK, attempt, docker, run, write

PACKAGES = WORK / "packages"
VERSION = tomllib.loads((TOP / "Cargo.toml").read_text())["workspace"]["package"]["version"]
ARCH = run("dpkg", "--print-architecture").strip()
TAR, DEB = f"warren-{VERSION}-linux-{ARCH}.tar.gz", f"warren_{VERSION}-1_{ARCH}.deb"
IMAGE, NOTICES = f"warren-{VERSION}-image-{ARCH}.tar.gz", f"warren-{VERSION}-notices-{ARCH}.txt"

# Words from the notices that no crate's manifest points to.
HIDDEN = {
    "LevelDB": "The LevelDB Authors",
    "xxHash": "Yann Collet",
    "RocksDB's CRC-32C": "Ferry Toth",
    "jemalloc": "Jason Evans",
    "PCRE2": "University of Cambridge",
    "sljit": "Zoltan Herczeg",
    "the console": "Jason Miller",
    "Rust": "Rust's standard library: addr2line",
    "regex-syntax's tables": "unicode_tables/LICENSE-UNICODE",
}


def check_documents(directory):
    notices = Path(directory, "NOTICES.txt").read_text()
    assert [what for what, words in HIDDEN.items() if words not in notices] == []
    tree = run(
        "cargo",
        "tree",
        "--quiet",
        "--package",
        "warren-broker",
        "--edges",
        "normal",
        "--prefix",
        "none",
        cwd=TOP,
    )
    crates = re.findall(r"^(?!warren-)(\S+) v(\S+)", tree, re.MULTILINE)
    assert (
        len(crates) > 100
        and [crate for crate in crates if "\n%s %s (" % crate not in notices] == []
    )
    assert (
        Path(directory, "CHANGELOG.md").read_text() == (TOP / "deploy" / "CHANGELOG.md").read_text()
    )
    return notices


def test_the_checksums_cover_all_files():
    names = sorted([TAR, DEB, IMAGE, NOTICES])
    assert sorted(os.listdir(PACKAGES)) == ["SHA256SUMS", *names]
    assert sorted(run("sha256sum", "--check", "SHA256SUMS", cwd=PACKAGES).splitlines()) == [
        name + ": OK" for name in names
    ]


def test_each_file_passes_the_smoke_test():
    docker("import", CACHE / "debian" / "systemd.tar", "debian-systemd")
    docker("rmi", "warren:" + VERSION)
    run(TOP / "tests" / "image" / "smoke.sh", PACKAGES, "debian-systemd")
    docker("inspect", "warren:" + VERSION)


def test_the_packages_have_the_notices_and_the_changelog():
    run("tar", "--strip-components", "1", "-xf", PACKAGES / TAR)
    run("dpkg-deb", "--extract", PACKAGES / DEB, ".")
    assert check_documents("share/doc/warren") == check_documents("usr/share/doc/warren")
    assert "/usr/share/doc/warren/NOTICES.txt" in Path("usr/share/doc/warren/copyright").read_text()


def test_the_image_has_the_notices_of_all_that_it_adds():
    docker("create", "--name", "hare", "warren")
    docker("cp", "hare:/usr/share/doc/warren", ".")
    notices, published = check_documents("warren"), (PACKAGES / NOTICES).read_text()
    assert "The OpenSSL Project Authors" in notices and "Mozilla's CA certificates" in notices
    assert "\nrabbitmqadmin " in published and "aws-lc/LICENSE" in published
    assert (
        published == notices
        if PROGRAM.with_name("rabbitmqadmin").exists()
        else published.startswith(notices)
    )


def test_the_image_trusts_only_mozillas_authorities():
    mozillas = "".join(
        path.read_text() for path in Path("/usr/share/ca-certificates/mozilla").glob("*.crt")
    )
    trusted = re.findall(
        "-----BEGIN[^.]*?-----END",
        docker("run", "warren", "cat", "/etc/ssl/certs/ca-certificates.crt"),
    )
    assert trusted and all(certificate in mozillas for certificate in trusted)


@pytest.mark.parametrize(
    "files, complaint",
    [
        ({}, "stranger 1.0.0 (MIT) has no licence text"),
        (
            {"stranger/LICENSE": "Do as you like.", "stranger/copied.c": ""},
            "stranger 1.0.0 (MIT) has C or C++ code",
        ),
    ],
)
def test_a_crate_with_unknown_terms_fails_the_notices(files, complaint):
    manifest = '[package]\nname = "%s"\nversion = "1.0.0"\nlicense = "MIT"\n'
    write(
        {
            "broker/Cargo.toml": manifest % "warren-broker"
            + '[dependencies]\nstranger.path = "../stranger"\n',
            "stranger/Cargo.toml": manifest % "stranger",
            "broker/src/lib.rs": "",
            "stranger/src/lib.rs": "",
            **files,
        }
    )
    shutil.copytree(TOP / "deploy" / "package", "deploy/package")
    run("cargo", "generate-lockfile", cwd="broker")
    done = attempt(sys.executable, "deploy/package/notices.py", "warren")
    assert done.returncode == 1 and complaint in done.stdout


@pytest.mark.parametrize(
    "files, complaint",
    [
        ({}, 'no section "## 0.1.1"'),
        ({"Cargo.toml": 'version = "0.1.0"'}, " M Cargo.toml"),
        ({"new.rs": ""}, "?? new.rs"),
    ],
)
def test_a_release_needs_a_commit_and_a_changelog(files, complaint):
    shutil.copytree(TOP / "deploy", "deploy")
    write({"Cargo.toml": 'version = "0.1.1"', "deploy/CHANGELOG.md": "## 0.1.10\n## 0.1.0\n"})
    run(
        "sh",
        "-ec",
        "git init; git add .; git -c user.name=Fern -c user.email=fern@example.com commit -m First",
    )
    write(files)
    done = attempt("deploy/package.sh", "release")
    assert done.returncode == 1 and complaint in done.stdout
