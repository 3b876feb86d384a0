"""Skips a test that lacks root or a program. With CI=true the test fails instead."""

import os
import shutil
from typing import NoReturn

import pytest


def unavailable(reason: str) -> NoReturn:
    if os.environ.get("CI") == "true":
        pytest.fail(reason)
    pytest.skip(reason)


def need_root() -> None:
    if os.geteuid() != 0:
        unavailable("needs root")


def need_program(name: str) -> str:
    """Returns the path of the program."""
    return shutil.which(name) or unavailable(f"needs the program {name}")
