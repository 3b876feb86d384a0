"""The list of differences agrees with the page on upgrades, and each check of it can fail."""

import tempfile
import unittest
from pathlib import Path

from differences import DifferenceError, Edit, load, parse

PAGE = "## To 0.10.0\n\nA success is\n  replayed.\n\n## To 0.3.0\n\nA retry is flagged.\n"
ENTRY = """
[[corrected]]
reason = "A success is replayed"
edit = [{ releases = ["0.3.0"], file = "test.py", old = "unknown" }]
"""


class DifferencesTest(unittest.TestCase):
    def test_the_page_on_upgrades_has_every_correction(self) -> None:
        self.assertIn("corrected", [difference.kind for difference in load()])

    def test_wrong_entries_are_refused(self) -> None:
        self.assertEqual(len(parse(ENTRY, PAGE)), 1)
        for listed, message in (
            (ENTRY.replace("replayed", "lost"), "does not say"),
            (ENTRY.replace("A success is replayed", "A retry is flagged"), "does not say"),
            (ENTRY.replace(', old = "unknown"', ""), "omits"),
            (ENTRY.replace("corrected", "changed"), "no kind"),
            (ENTRY + ENTRY, "twice"),
        ):
            with self.subTest(listed), self.assertRaisesRegex(DifferenceError, message):
                parse(listed, PAGE)

    def test_an_edit_changes_no_more_and_no_less_than_it_says(self) -> None:
        tree = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (tree / "test.py").write_text("200 200 409")
        for old in ("200", "500"):
            with self.assertRaises(DifferenceError):
                Edit([], "test.py", old).apply(tree)
        Edit([], "test.py", "409", "204").apply(tree)
        self.assertEqual((tree / "test.py").read_text(), "200 200 204")
