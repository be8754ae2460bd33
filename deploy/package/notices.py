"""Prints licence notices for deploy/package.sh: notices.py warren | image | CRATE@VERSION

`cargo tree` says which crates a program has on this architecture, and cargo-bundle-licenses finds their licence texts.
This script adds what a crate's manifest does not show. It fails if a text is missing or if a crate has unknown C code.
"""

import html
import json
import os
import re
import subprocess
import sys
from pathlib import Path

TOP = Path(__file__).resolve().parents[2]

# These crates name a licence in their manifest, but are published without its text. They get the standard text.
WITHOUT_TEXT = {
    "fxhash": "Apache-2.0",
    "include_dir": "MIT",
    "include_dir_macros": "MIT",
    "jsonwebtoken-openssl": "MIT",
    "librocksdb-sys": "Apache-2.0",
    "raft-proto": "Apache-2.0",
    "tonic-prost": "MIT",
}

# Each crate that has C or C++ code, and the files with that code's notices. Of a source file, the comments that have a
# copyright line are taken. None stands for the files that NOTICE_FILE matches.
NATIVE = {
    # RocksDB is used under Apache-2.0, not under the GPL. Snappy, gtest and the range locks are not compiled.
    "librocksdb-sys": "rocksdb/AUTHORS rocksdb/LICENSE.Apache rocksdb/LICENSE.leveldb rocksdb/util/xxhash.h "
    "rocksdb/util/xxph3.h rocksdb/util/crc32c.cc rocksdb/util/crc32c_arm64.cc rocksdb/util/murmurhash.cc",
    "pcre2-sys": "upstream/src/pcre2_compile.c upstream/src/pcre2_jit_compile.c upstream/deps/sljit/sljit_src/sljitLir.c",
    # Debian's static jemalloc, which the scripts link on x86-64, has the same notice.
    "tikv-jemalloc-sys": "jemalloc/COPYING",
    # Its one C file only reads the version of the system's OpenSSL.
    "openssl-sys": None,
    "aws-lc-sys": None,
    "libmimalloc-sys": None,
    "ring": None,
}
NOTICE_FILE = re.compile(
    r"(licen[cs]e|copying|copyright|notices?)([-._].*)?(?<!\.rs)", re.IGNORECASE
)
COMMENT = re.compile(r"/\*.*?\*/|(?:^//[^\n]*\n)+", re.DOTALL | re.MULTILINE)

# For each text, without regard to its white space: the text, and the components that it applies to.
texts = {}


def add(component, text):
    if not text.strip():
        sys.exit(f"The licence text of {component} is empty")
    texts.setdefault(" ".join(text.split()), (text.strip("\n"), set()))[1].add(component)


def read(path):
    text = Path(path).read_text("utf-8")
    if Path(path).suffix not in (".c", ".cc", ".h"):
        return text
    return "\n".join(
        comment
        for comment in COMMENT.findall(text)
        if re.search("Copyright|public domain", comment)
    )


def run(*command, cwd=TOP):
    done = subprocess.run(command, cwd=cwd, capture_output=True, encoding="utf-8")
    return (
        done.stdout
        if done.returncode == 0
        else sys.exit(f"{' '.join(command)} has failed:\n{done.stderr}")
    )


def rust_documents():
    return Path(run("rustc", "--print", "sysroot").strip(), "share/doc/rust")


def crates(directory):
    """The crates of the program whose manifest is in `directory`, except Warren's own."""
    tree = run("cargo", "tree", "--locked", "--edges", "normal", "--prefix", "none", cwd=directory)
    used = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))
    packages = json.loads(
        run("cargo", "metadata", "--locked", "--format-version", "1", cwd=directory)
    )["packages"]
    bundle = json.loads(run("cargo", "bundle-licenses", "--format", "json", cwd=directory))[
        "third_party_libraries"
    ]
    found = {
        (crate["package_name"], crate["package_version"]): crate["licenses"] for crate in bundle
    }
    for package in packages:
        name, version, root = (
            package["name"],
            package["version"],
            Path(package["manifest_path"]).parent,
        )
        if (name, version) not in used or (
            package["source"] is None and name.startswith("warren-")
        ):
            continue
        component = f"{name} {version} ({package['license']})"
        files = sorted(path for path in root.rglob("*") if path.is_file())
        if name not in NATIVE and any(
            path.suffix in (".c", ".cc", ".cpp", ".S", ".a") for path in files
        ):
            sys.exit(
                f"{component} has C or C++ code: read its licences, and add it to NATIVE in {__file__}"
            )
        licences = [
            each["text"] for each in found.get((name, version), []) if each["text"] != "NOT FOUND"
        ]
        # The tool misses the program's own crate, and texts in LICENCE.md or in a directory LICENSES.
        licences = licences or [
            read(path) for path in files if re.match("LICEN[CS]E", str(path.relative_to(root)))
        ]
        if not licences and name in WITHOUT_TEXT:
            authors = ", ".join(package["authors"]) or "its authors"
            add(
                f"{component}, by {authors}",
                read(rust_documents() / "licenses" / (WITHOUT_TEXT[name] + ".txt")),
            )
        elif not licences:
            sys.exit(f"{component} has no licence text in {root}: see WITHOUT_TEXT in {__file__}")
        for text in licences:
            add(component, text)
        # It also leaves out NOTICE files, and the licences of code that a crate has copied.
        notices = [path for path in files if NOTICE_FILE.fullmatch(path.name)]
        for path in [root / file for file in NATIVE[name].split()] if NATIVE.get(name) else notices:
            add(
                component if path.parent == root else f"{component}: {path.relative_to(root)}",
                read(path),
            )


def standard_library():
    """From the notices that come with the compiler. Those for the library lack some of its crates, such as addr2line."""
    documents, component = rust_documents(), "Rust's standard library"
    library = read(documents / "COPYRIGHT-library.html")
    own = library[library.index('<h2 id="longer-version"') : library.index('<h2 id="out-of-tree')]
    add(component, re.sub(r"\s*\n\s*", "\n", html.unescape(re.sub("<[^>]*>", "", own))))
    for licence in ("Apache-2.0", "LLVM-exception", "Unicode-3.0"):
        add(component, read(documents / "licenses" / (licence + ".txt")))
    built = Path(run("rustc", "--print", "target-libdir").strip())
    for section in (library + read(documents / "COPYRIGHT.html")).split("<h3>")[1:]:
        name = re.match(r"\S+ (\S+?)-\d+\.", section)[1]
        if any(built.glob(f"lib{name.replace('-', '_')}-*.rlib")):
            for text in re.findall("<pre>(.*?)</pre>", section, re.DOTALL):
                add(f"{component}: {name}", html.unescape(text))


def published(crate):
    """The directory with the source of a crate of the registry."""
    registry = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"), "registry/src")
    pattern = "*/" + crate.replace("@", "-")
    if not any(registry.glob(pattern)):
        run("cargo", "info", crate)
    return next(registry.glob(pattern))


(subject,) = sys.argv[1:]
if subject == "warren":
    title = "Warren is under Apache-2.0. Its program contains the following work of others."
    crates(TOP / "broker")
    standard_library()
    add(
        "The web console's libraries",
        read(TOP / "broker/frontends/console/vendor/LICENSES.txt"),
    )
elif subject == "image":
    title = "The image also contains the following. Debian's packages have their notices in /usr/share/doc/*/copyright."
    add("OpenSSL", read(next(Path("/usr/share/doc").glob("libssl3*/copyright"))))
    add("Mozilla's CA certificates", read("/usr/share/doc/ca-certificates/copyright"))
else:
    title = f"The image also contains {subject.replace('@', ' ')}, which consists of Rust's standard library and the following."
    crates(published(subject))

sys.stdout.reconfigure(encoding="utf-8")
print(
    "#" * 100, title, "Each text follows the list of the components that it applies to.", sep="\n"
)
if subject != "image":
    print(
        "The crates are unmodified. The source of each is at https://crates.io/crates/NAME/VERSION."
    )
for components, text in sorted((sorted(components), text) for text, components in texts.values()):
    print("", "=" * 100, *components, "-" * 100, text, sep="\n")
print()
