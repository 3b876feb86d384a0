"""Fixtures that all tests of governance share."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodes import Node, start_node
from support.processes import Processes


@pytest.fixture(scope="session")
def holdfast() -> Path:
    """The program under test."""
    return Path(os.environ["HOLDFAST_BIN"])


@pytest.fixture(scope="session")
def soak_out() -> Path:
    """The folder for the figures of tests marked `soak`."""
    return Path(os.environ["HOLDFAST_SOAK_OUT"])


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[Processes]:
    """Starts processes that end with the test. The report of a failed test has the ends of their logs."""
    with Processes(tmp_path / "logs") as started:
        yield started


@pytest.fixture
def node(holdfast: Path, processes: Processes, tmp_path: Path) -> Node:
    """A new single node."""
    return start_node(holdfast, processes, tmp_path / "data")
