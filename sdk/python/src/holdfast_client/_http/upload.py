"""Follows how the application reads the part of a request's body that was not buffered."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class Upload:
    """The adapter updates it after each read of the application."""

    is_broken: bool = False
    """A read has failed, and no later one has returned bytes."""
