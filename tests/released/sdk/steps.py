"""Reads steps.toml, compares it with the page on upgrades, and applies it to the files of the last release."""

import re
import tomllib
from dataclasses import dataclass
from pathlib import Path

from sources import REPOSITORY

UPGRADE_PAGE = "docs/operations/upgrade.md"


class StepError(Exception):
    """An entry does not fit the page on upgrades, or the files of the release."""


@dataclass(frozen=True)
class Edit:
    """Replaces a text that occurs once in a file."""

    file: str
    old: str
    new: str

    def apply(self, tree: Path) -> None:
        path = tree / self.file
        text = path.read_text()
        if text.count(self.old) != 1:
            raise StepError(f"{self.file} has {self.old!r} {text.count(self.old)} times, not once")
        path.write_text(text.replace(self.old, self.new))


@dataclass(frozen=True)
class Step:
    """What the page on upgrades tells users, and the edits that follow from it."""

    quotation: str
    edits: list[Edit]


def load(release: str) -> list[Step]:
    return parse(Path(__file__).with_name("steps.toml").read_text(), (REPOSITORY / UPGRADE_PAGE).read_text(), release)


def parse(listed: str, upgrade_page: str, release: str) -> list[Step]:
    entries = tomllib.loads(listed).get("step", [])
    steps = [Step(entry["quotation"], [Edit(**edit) for edit in entry["edit"]]) for entry in entries]
    notes = _notes_after(release, upgrade_page)
    for step in steps:
        if not step.quotation or step.quotation not in notes:
            raise StepError(f"{UPGRADE_PAGE} does not say {step.quotation!r} to users of {release}")
    return steps


def _notes_after(release: str, upgrade_page: str) -> str:
    """Returns the sections of all later versions, as one line."""
    sections = re.findall(r"^## To ([\d.]+)\n(.*?)(?=^##? |\Z)", upgrade_page, re.DOTALL | re.MULTILINE)
    later = [notes for version, notes in sections if _numbers(version) > _numbers(release)]
    return " ".join(" ".join(later).split())


def _numbers(version: str) -> list[int]:
    return [int(number) for number in version.split(".")]
