"""Assembles a copy of the repository with today's packages, and the guides and examples of the last release."""

import io
import os
import re
import shutil
import subprocess
import tarfile
import tomllib
from fnmatch import fnmatchcase
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[3]

#: Today's files that are left out, because tests would find them, or compilers build them. `*` also matches a slash.
LEFT_OUT = ("docs/guides/*", "sdk/go/*_test.go", "sdk/java/tests/src/*")
#: What users have read and copied, and the tests that run it. Other files are today's, with the pins of frameworks.
RELEASED = (
    "README.md",
    "docs/guides/*",
    "sdk/conformance/driver/*",
    "sdk/conformance/tests/test_tutorial.py",
    "sdk/go/*examples/*",
    "sdk/go/integration/guide_test.go",
    "sdk/go/integration/retry_loop_test.go",
    "sdk/go/integration/support_test.go",
    "sdk/java/examples/src/*",
    "sdk/java/tests/src/*/GuideTest.java",
    "sdk/java/tests/src/*/examples/*",
    "sdk/java/tests/src/*/resources/*",
    "sdk/java/tests/src/*/support/*",
    "sdk/java/tutorial/src/*",
    "sdk/python/examples/*",
    "sdk/python/tests/*",
    "sdk/rust/examples/*",
    "sdk/tutorial/*",
    "sdk/typescript/examples/*",
    "sdk/typescript/test/*",
)
#: This server is among the examples, but it is a test of today's package.
TODAYS = ("sdk/rust/examples/conformance/*",)


def last_release() -> tuple[str, str]:
    """Returns its version and its commit."""
    lines = subprocess.check_output([REPOSITORY / "scripts/released", "--list"], text=True).splitlines()
    version, commit = lines[-1].split()
    return version, commit


def assemble(tree: Path, release: str, commit: str) -> None:
    _clear(tree)
    for name in _git("ls-files", "-z", "--cached", "--others", "--exclude-standard").decode().split("\0"):
        if (REPOSITORY / name).is_file() and not _matches(name, LEFT_OUT):
            (tree / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(REPOSITORY / name, tree / name)
    with tarfile.open(fileobj=io.BytesIO(_git("archive", commit, "README.md", "docs/guides", "sdk"))) as archive:
        for member in archive:
            is_released = _matches(member.name, RELEASED) and not _matches(member.name, TODAYS)
            if is_released and (content := archive.extractfile(member)):
                # It gets today's time, so that cargo does not keep an earlier build.
                path = tree / member.name
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content.read())
                path.chmod(member.mode)
    _raise_version(tree, release)


def _clear(tree: Path) -> None:
    """Removes all files but npm's packages, which take long to install."""
    for folder, folders, files in os.walk(tree):
        if "node_modules" in folders:
            folders.remove("node_modules")
        for name in files:
            Path(folder, name).unlink()


def _raise_version(tree: Path, release: str) -> None:
    """Guides name the version in Maven's dependencies, and in the first line that the program prints."""
    today = tomllib.loads((tree / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    for guide in tree.glob("docs/guides/**/*.md"):
        guide.write_text(re.sub(rf"(<version>|holdfast ){re.escape(release)}\b", rf"\g<1>{today}", guide.read_text()))


def _matches(name: str, patterns: tuple[str, ...]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def _git(*arguments: str) -> bytes:
    return subprocess.check_output(["git", *arguments], cwd=REPOSITORY)
