"""Runs the guides and examples of the last release against today's packages."""

import argparse
import fcntl
import os
import subprocess
import sys
from pathlib import Path

import sources
import steps

#: The commands of each suite. They select the tests of the release that run a guide or an example.
SUITES = {
    "python": [
        """sdk/python/check test tests/test_guides.py tests/test_adoption.py tests/test_cors.py
            tests/test_django_shop.py::test_the_second_response_serves_the_customer_as_the_first_would
            tests/test_celery.py::test_the_example
            tests/test_consumers.py::test_the_example_of_a_function
            tests/test_consumers.py::test_the_example_for_sqs
            tests/test_key_sources.py::test_the_example
            tests/test_outgoing.py::test_stripe_needs_a_child_key
            tests/test_outgoing.py::test_the_recipe_for_tenacity_has_one_key_for_each_order
            tests/test_receipts.py::test_the_guide_runs_as_written
            tests/test_receipts_orm.py::test_the_example
            tests/test_receipts_threads.py::test_the_example_of_a_pool_writes_a_receipt"""
    ],
    "typescript": [
        "sdk/typescript/check test package workbox",
        """cd sdk/typescript && node --test --test-reporter=spec --test-name-pattern='the recipes|action'
            --test-concurrency=1 dist/dev/test/retry-loops.test.js dist/dev/test/browser.test.js""",
    ],
    "go": ["sdk/go/check test -run 'Guide|Recipes'"],
    "java": ["sdk/java/check test"],
    "tutorial": [
        """sdk/typescript/check setup &&
            HOLDFAST_SDK_PYTHON=$(sdk/python/check setup) HOLDFAST_SDK_JAVA=$(sdk/java/check setup)
            LANGUAGES='Gateway TypeScript Python Go Java' PYTHONPATH=sdk/conformance
            python3 -B -m unittest sdk/conformance/tests/test_tutorial.py"""
    ],
    "frameworks": [
        """cd sdk/typescript && ./check setup && node_modules/.bin/tsc -p tsconfig.test.json --noCheck &&
            npm ci --prefix frameworks --loglevel=error --no-audit --no-fund --ignore-scripts &&
            node --test --test-reporter=spec dist/dev/test/frameworks.js"""
    ],
    "rust": ["cargo check --locked --package holdfast-client --examples"],
}


def main() -> int:
    parser = argparse.ArgumentParser("tests/released/sdk/check soak", description=__doc__)
    parser.add_argument("--suite", action="append", choices=SUITES, help="may be repeated; default: all")
    names = parser.parse_args().suite or SUITES
    release, commit = sources.last_release()
    cache = Path(os.environ.get("HOLDFAST_SDK_CACHE") or sources.REPOSITORY / "target/sdk").resolve() / "released"
    tree = cache / "sources"
    tree.mkdir(parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        sources.assemble(tree, release, commit)
        for step in steps.load(release):
            print(f"step: {step.quotation}")
            for edit in step.edits:
                edit.apply(tree)
        results = {name: _passes(name, tree, _environment(cache)) for name in names}
    for name, has_passed in results.items():
        print(f"{release} {name}: {'passed' if has_passed else 'FAILED'}")
    return 0 if all(results.values()) else 1


def _passes(suite: str, tree: Path, environment: dict[str, str]) -> bool:
    print(f"{suite}: running in {tree}")
    commands = [command.replace("\n", " ") for command in SUITES[suite]]
    statuses = [subprocess.call(command, shell=True, cwd=tree, env=environment) for command in commands]
    return not any(statuses)


def _environment(cache: Path) -> dict[str, str]:
    # With these, tests would overwrite what they compare, replace the figures of today's soak tests, or share a store.
    unwanted = ("REWRITE", "HOLDFAST_SOAK_OUT", "HOLDFAST_TEST_ADDRESS")
    environment = {name: value for name, value in os.environ.items() if name not in unwanted}
    for name in environment.keys() & {"HOLDFAST_BIN", "HOLDFAST_EXAMPLES"}:
        environment[name] = os.path.abspath(environment[name])
    # A cache refers to the sources that it was made from, so none is shared with today's tests.
    return environment | {"HOLDFAST_SDK_CACHE": str(cache), "CARGO_TARGET_DIR": str(cache / "rust")}


if __name__ == "__main__":
    try:
        sys.exit(main())
    except steps.StepError as error:
        sys.exit(f"steps.toml: {error}")
