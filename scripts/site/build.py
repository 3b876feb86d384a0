"""Builds the site from docs/, and fails if a page is not in its contents or a link leads nowhere.

    python3 scripts/site/build.py MDBOOK FOLDER

The pages are written to be read in the repository. mdBook gets a copy, in which every file that they link outside
docs/ is a page too. The site has two books, so that users find no internals in their contents and their search.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import http_api
import links

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
DOCS = ROOT / "docs"
INTERNALS = DOCS / "internals"
# Pages of the internals that are where a visitor of the repository looks for them.
DOORS = [DOCS / "ARCHITECTURE.md", DOCS / "CONTRIBUTING.md"]
SUMMARY = "SUMMARY.md"
# Code is matched first, so that nothing in it is taken for a link.
CODE_OR_LINK = re.compile(r"(`+).*?\1|\]\((?P<path>[^)#:\s]+)(?=[)#])", re.DOTALL)


class Book(NamedTuple):
    title: str
    folder: Path
    # The contents name only the index of this folder. Its other pages follow it, in the order of their names.
    listed_by_name: str
    not_searched: str


# mdBook empties the folder that it writes, so the outer book is first.
BOOKS = [
    Book("Holdfast", DOCS, "reference/errors", "CHANGELOG.md"),
    Book("Holdfast internals", INTERNALS, "adr", "source"),
]


def book_of(file: Path) -> Book:
    manual, internals = BOOKS
    return internals if (DOCS / place(file)).is_relative_to(INTERNALS) else manual


def place(file: Path) -> Path:
    """The path of a file or folder in mdBook's copy."""
    if file in DOORS:
        return Path(INTERNALS.name, file.name)
    if file.is_relative_to(DOCS):
        return file.relative_to(DOCS).with_name("index.md" if file.name == "README.md" else file.name)
    return Path(INTERNALS.name, "source", f"{file.relative_to(ROOT)}.md")


def pages() -> list[Path]:
    return sorted(DOCS.rglob("*.md"))


def contents(book: Book) -> str:
    summary, folder = book.folder / SUMMARY, book.listed_by_name
    text = summary.read_text()
    entries = index = f"({folder}/README.md)\n"
    for page in sorted((book.folder / folder).glob("*.md")):
        if (link := f"({folder}/{page.name})") not in text:
            entries += f"  - [{page.read_text().splitlines()[0].removeprefix('# ')}]{link}\n"
    text = text.replace(index, entries)
    own = [os.path.relpath(page, book.folder) for page in pages() if book_of(page) == book and page != summary]
    refuse([f"add {page} to {summary.relative_to(ROOT)}" for page in own if f"]({page})" not in text])
    return text


def markdown(file: Path) -> str:
    if file.name == SUMMARY:
        return contents(book_of(file))
    if file == INTERNALS / "conformance.md":
        matrix = [sys.executable, "-B", "-X", "utf8", "-m", "driver.table"]
        return file.read_text() + subprocess.check_output(matrix, cwd=ROOT / "sdk/conformance", text=True)
    if file == DOCS / "reference/http-api.md":
        return file.read_text() + http_api.render(json.loads((ROOT / "proto/openapi.json").read_text()))
    if file.suffix == ".md":
        return file.read_text()
    title = f"# `{file.relative_to(ROOT)}`\n\n"
    if file.is_dir():
        names = sorted(entry.name for entry in file.glob("[!._]*") if entry.name not in ("node_modules", "target"))
        return title + "".join(f"- [{name}]({file.name}/{name})\n" for name in names)
    return f"{title}``````{file.suffix[1:]}\n{file.read_text().rstrip()}\n``````\n"


def relinked(file: Path) -> tuple[str, set[Path]]:
    """The page of a file with the links of the copy, and what it links outside docs/."""
    outside = set()

    def relink(match: re.Match[str]) -> str:
        if not match["path"]:
            return match[0]
        target = (file.parent / match["path"]).resolve()
        if (target / "README.md").exists():
            target /= "README.md"
        if not target.exists() or not target.is_relative_to(ROOT):
            refuse([f"{file.relative_to(ROOT)}: {match['path']} is not in the repository"])
        if not target.is_relative_to(DOCS):
            outside.add(target)
        return "](" + os.path.relpath(place(target), place(file).parent)

    return CODE_OR_LINK.sub(relink, markdown(file)), outside


def copy_pages(copy: Path) -> None:
    shutil.copytree(DOCS, copy, ignore=shutil.ignore_patterns("*.md"))
    waiting, sources = pages(), set()
    while waiting:
        file = waiting.pop()
        text, outside = relinked(file)
        waiting.extend(outside - sources)
        sources |= outside
        (copy / place(file)).parent.mkdir(parents=True, exist_ok=True)
        (copy / place(file)).write_text(text)
    with (copy / INTERNALS.name / SUMMARY).open("a") as summary:
        summary.write("\n# Sources\n\n- [Linked source files]()\n")
        for file in sorted(sources):
            summary.write(f"  - [{file.relative_to(ROOT)}]({place(file).relative_to(INTERNALS.name)})\n")


def refuse(problems: list[str]) -> None:
    if problems:
        sys.exit("\n".join(f"site: {problem}" for problem in problems))


def build(mdbook: str, book: Book, work: Path, site: Path) -> None:
    folder = book.folder.relative_to(DOCS)
    settings = (HERE / "book.toml").read_text()
    settings = settings.replace("[book]", f'[book]\ntitle = "{book.title}"\nsrc = "{"src" / folder}"')
    (work / "book.toml").write_text(f'{settings}chapter."{book.not_searched}".enable = false\n')
    command = [mdbook, "build", work, "--dest-dir", site / folder]
    quiet = os.environ | {"MDBOOK_LOG": "warn"}
    built = subprocess.run(command, check=False, env=quiet, stderr=subprocess.PIPE, text=True)
    # A warning means that text is lost, such as a `<name>` that was taken for HTML.
    refuse(built.stderr.splitlines())
    built.check_returncode()


def main(mdbook: str, site: Path) -> None:
    with tempfile.TemporaryDirectory() as work:
        for name in ("site.css", "site.js"):
            shutil.copy(HERE / name, work)
        copy_pages(Path(work, "src"))
        for book in BOOKS:
            build(mdbook, book, Path(work), site)
    refuse(links.broken(site))
    print(f"site: open {site / 'index.html'}")


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(sys.argv[1], Path(sys.argv[2]).resolve())
