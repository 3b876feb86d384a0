"""Runs the SDK tests and guides of earlier releases against today's packages."""

import argparse
import fcntl
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import differences
import sources


@dataclass(frozen=True)
class Suite:
    """A release has it if it has a file that matches `tests`."""

    tests: str
    command: str


SUITES = {
    "rust": Suite("sdk/rust/tests/it/main.rs", "cargo test --locked --package holdfast-client --test it"),
    "python": Suite("sdk/python/tests/test_*.py", "sdk/python/check test"),
    "typescript": Suite("sdk/typescript/test/*.test.ts", "sdk/typescript/check test"),
    "frameworks": Suite("sdk/typescript/test/frameworks.ts", "sdk/typescript/check frameworks"),
    "go": Suite("sdk/go/**/*_test.go", "sdk/go/check test"),
    "java": Suite("sdk/java/tests/**/*Test.java", "sdk/java/check test"),
}


def main() -> int:
    commits = sources.releases()
    parser = argparse.ArgumentParser("tests/released/sdk/check soak", description=__doc__)
    parser.add_argument("--release", action="append", choices=commits, help="may be repeated; default: all")
    parser.add_argument("--suite", action="append", choices=SUITES, help="may be repeated; default: all")
    parser.add_argument("arguments", nargs="*", help="for the command of the suite, after --")
    options = parser.parse_args()
    listed = differences.load()
    cache = Path(os.environ.get("HOLDFAST_SDK_CACHE") or differences.REPOSITORY / "target/sdk").resolve() / "released"
    tree = cache / "sources"
    tree.mkdir(parents=True, exist_ok=True)
    results = dict[str, bool]()
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for release in options.release or commits:
            sources.assemble(tree, release, commits[release])
            _apply(listed, release, tree)
            for name in options.suite or SUITES:
                if any(tree.glob(SUITES[name].tests)):
                    print(f"{release} {name}: running in {tree}")
                    command = [*SUITES[name].command.split(), *options.arguments]
                    results[f"{release} {name}"] = subprocess.call(command, cwd=tree, env=_environment(cache)) == 0
    if not results:
        parser.error("none of these releases has one of these suites")
    for name, has_passed in results.items():
        print(f"{name}: {'passed' if has_passed else 'FAILED'}")
    return 0 if all(results.values()) else 1


def _apply(listed: list[differences.Difference], release: str, tree: Path) -> None:
    for difference in listed:
        edits = [edit for edit in difference.edits if release in edit.releases]
        for edit in edits:
            edit.apply(tree)
        if edits:
            files = {Path(edit.file).name + (" (not run)" if edit.old is None else "") for edit in edits}
            print(f"{release} {difference.kind}: {difference.reason}\n    {', '.join(sorted(files))}")


def _environment(cache: Path) -> dict[str, str]:
    # With these, tests would overwrite what they compare, or replace the figures of today's soak tests.
    environment = {name: value for name, value in os.environ.items() if name not in ("REWRITE", "HOLDFAST_SOAK_OUT")}
    for name in environment.keys() & {"HOLDFAST_BIN", "HOLDFAST_EXAMPLES"}:
        environment[name] = os.path.abspath(environment[name])
    # A cache refers to the sources that it was made from, so none is shared with today's tests.
    return environment | {"HOLDFAST_SDK_CACHE": str(cache), "CARGO_TARGET_DIR": str(cache / "rust")}


if __name__ == "__main__":
    try:
        sys.exit(main())
    except differences.DifferenceError as error:
        sys.exit(f"differences.toml: {error}")
