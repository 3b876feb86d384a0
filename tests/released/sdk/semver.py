"""Compares the public items of the Rust crates with those of the last release, by cargo-semver-checks."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import sources
from differences import REPOSITORY

VERSION = "0.51.0"
#: Each crate, with the flags that give it all its items.
CRATES = {"holdfast": [], "holdfast-client": ["--all-features"]}
#: Where an item is defined that a build script has generated from `proto`.
_GENERATED = re.compile(r"/out/[\w.]+\.rs:\d+")


def main() -> int:
    release, commit = list(sources.releases().items())[-1]
    target = Path(os.environ.get("CARGO_TARGET_DIR") or REPOSITORY / "target").resolve()
    folder = target / "semver"
    released = _extract(commit, folder / commit)
    found = list[str]()
    for crate in CRATES:
        before, now = folder / f"{crate}-{commit}.json", folder / f"{crate}.json"
        if not before.exists():
            shutil.copy(_describe(released, crate, target), before)
        shutil.copy(_describe(REPOSITORY, crate, target), now)
        # Below 1.0 the tool would take each new minor number as leave to break programs.
        command = [_tool(), "semver-checks", "--release-type", "minor", "--color", "never"]
        command += ["--baseline-rustdoc", before, "--current-rustdoc", now]
        result = subprocess.run(command, text=True, capture_output=True)
        if "Summary" not in result.stderr:
            sys.exit(f"cargo-semver-checks has not compared {crate}: {result.stderr}")
        found += [f"{crate}: {line}" for line in breaks(result.stdout)]
    print("\n".join(found) or f"both crates have the public items of {release}")
    return 1 if found else 0


def breaks(report: str) -> list[str]:
    """Returns the failures in the tool's report, each with its rule, except those of generated messages."""
    failures = re.findall(r"^--- failure (\w+):.*?^Failed in:\n(.*?)(?=^\S|\Z)", report, re.DOTALL | re.MULTILINE)
    items = ((rule, line.strip()) for rule, lines in failures for line in lines.splitlines())
    is_addition = re.compile(r"adds_field|variant_added").search
    return [f"{rule}: {item}" for rule, item in items if item and not (is_addition(rule) and _GENERATED.search(item))]


def _tool() -> Path:
    root = Path(os.environ.get("HOLDFAST_CACHE") or Path.home() / ".cache/holdfast") / f"cargo-semver-checks-{VERSION}"
    program = root / "bin/cargo-semver-checks"
    if not program.exists():
        command = ["cargo", "install", "--debug", "--locked", "--root", root, f"cargo-semver-checks@{VERSION}"]
        subprocess.check_call(command, cwd=Path.home(), env=os.environ | {"CARGO_PROFILE_DEV_DEBUG": "false"})
    return program


def _extract(commit: str, tree: Path) -> Path:
    shutil.rmtree(tree, ignore_errors=True)
    tree.mkdir(parents=True)
    archive = subprocess.check_output(["git", "archive", commit], cwd=REPOSITORY)
    subprocess.run(["tar", "-x", "-C", tree], input=archive, check=True)
    # Without it, cargo would compile RocksDB again.
    if (rocksdb := REPOSITORY / ".cargo/rocksdb.toml").exists():
        shutil.copy(rocksdb, tree / ".cargo")
    return tree


def _describe(tree: Path, crate: str, target: Path) -> Path:
    """Returns rustdoc's JSON of a crate. The tool could make it too, but not with the locked dependencies."""
    flags = ["-Zunstable-options", "--output-format=json", "--document-private-items", "--document-hidden-items"]
    command = ["cargo", "rustdoc", "--locked", "--lib", "--package", crate, *CRATES[crate], "--target-dir", target]
    name = crate.replace("-", "_")
    subprocess.check_call([*command, "--", *flags], cwd=tree, env=os.environ | {"RUSTC_BOOTSTRAP": name})
    return target / "doc" / f"{name}.json"


if __name__ == "__main__":
    sys.exit(main())
