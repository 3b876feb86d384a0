"""Reads differences.toml, compares it with the page on upgrades, and applies it to the files of a release."""

import re
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

REPOSITORY = Path(__file__).resolve().parents[3]
UPGRADE_PAGE = "docs/operations/upgrade.md"
#: Has the sections of that page for all but the newest release.
OLDER_PAGE = "docs/operations/older-clusters.md"


class DifferenceError(Exception):
    """An entry does not fit the page on upgrades, or the files of its release."""


@dataclass(frozen=True)
class Edit:
    """Replaces a text that occurs `count` times in a file of these releases. Without `old`, it omits the file."""

    releases: list[str]
    file: str
    old: str | None = None
    new: str = ""
    count: int = 1

    def apply(self, tree: Path) -> None:
        path = tree / self.file
        if self.old is None:
            path.unlink()
            return
        text = path.read_text()
        if text.count(self.old) != self.count:
            raise DifferenceError(f"{self.file} has {self.old!r} {text.count(self.old)} times, not {self.count}")
        path.write_text(text.replace(self.old, self.new))


@dataclass(frozen=True)
class Difference:
    """Why released tests are edited. The reason of a corrected result is a quotation from the page on upgrades."""

    kind: Literal["corrected", "private", "generated"]
    reason: str
    edits: list[Edit]


def load() -> list[Difference]:
    notes = "".join((REPOSITORY / page).read_text() for page in (UPGRADE_PAGE, OLDER_PAGE))
    return parse(Path(__file__).with_name("differences.toml").read_text(), notes)


def parse(listed: str, upgrade_page: str) -> list[Difference]:
    differences = list[Difference]()
    for kind, entries in tomllib.loads(listed).items():
        if kind not in ("corrected", "private", "generated"):
            raise DifferenceError(f"{kind} is no kind of difference: write corrected, private or generated")
        for entry in entries:
            difference = Difference(kind, entry["reason"], [Edit(**edit) for edit in entry["edit"]])
            if any(earlier.reason == difference.reason for earlier in differences):
                raise DifferenceError(f"{difference.reason!r} is listed twice: merge the entries")
            if kind == "corrected":
                _check_correction(difference, upgrade_page)
            differences.append(difference)
    return differences


def _check_correction(correction: Difference, upgrade_page: str) -> None:
    for edit in correction.edits:
        if edit.old is None:
            raise DifferenceError(f"a correction omits {edit.file}: write what its test expects today")
        for release in edit.releases:
            if not correction.reason or correction.reason not in _notes_after(release, upgrade_page):
                raise DifferenceError(f"{UPGRADE_PAGE} does not say {correction.reason!r} to users of {release}")


def _notes_after(release: str, upgrade_page: str) -> str:
    """Returns the sections of all later releases, as one line."""
    sections = re.findall(r"^## To ([\d.]+)\n(.*?)(?=^##? |\Z)", upgrade_page, re.DOTALL | re.MULTILINE)
    later = [notes for version, notes in sections if _numbers(version) > _numbers(release)]
    return " ".join(" ".join(later).split())


def _numbers(version: str) -> list[int]:
    return [int(number) for number in version.split(".")]
