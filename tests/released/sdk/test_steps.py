"""The list of steps agrees with the page on upgrades, and each check of it can fail."""

import tempfile
import unittest
from pathlib import Path

from sources import last_release
from steps import Edit, StepError, load, parse

PAGE = "## To 0.10.0\n\nName the\n  endpoint.\n\n## To 0.9.0\n\nSet a scope.\n"
ENTRY = """
[[step]]
quotation = "{}"
edit = [{{ file = "guide.md", old = "a", new = "b" }}]
"""


class StepsTest(unittest.TestCase):
    def test_the_page_on_upgrades_has_every_step(self) -> None:
        load(last_release()[0])

    def test_a_quotation_has_to_be_in_the_section_of_a_later_version(self) -> None:
        self.assertEqual(len(parse(ENTRY.format("Name the endpoint"), PAGE, "0.9.0")), 1)
        for quotation in ("Name the tenant", "Set a scope", ""):
            with self.subTest(quotation), self.assertRaisesRegex(StepError, "does not say"):
                parse(ENTRY.format(quotation), PAGE, "0.9.0")

    def test_an_edit_changes_exactly_one_place(self) -> None:
        tree = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (tree / "guide.md").write_text("200 200 409")
        for old in ("200", "500"):
            with self.assertRaises(StepError):
                Edit("guide.md", old, "").apply(tree)
        Edit("guide.md", "409", "204").apply(tree)
        self.assertEqual((tree / "guide.md").read_text(), "200 200 204")
