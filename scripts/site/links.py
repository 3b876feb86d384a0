"""Checks the links, anchors and pictures of the built site. Links to other sites are not followed."""

from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    def __init__(self, file: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: set[str] = set()
        self.feed(file.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.anchors.update(value for name, value in attrs if value and name == "id")
        self.links.update(value for name, value in attrs if value and name in ("href", "src"))


def broken(site: Path) -> list[str]:
    pages = {file: Page(file) for file in sorted(site.rglob("*.html"))}
    found = []
    for file, page in pages.items():
        for link in map(urlsplit, sorted(page.links)):
            if link.scheme:
                continue
            target = (file.parent / unquote(link.path or file.name)).resolve()
            lacks_anchor = link.fragment and target in pages and unquote(link.fragment) not in pages[target].anchors
            if lacks_anchor or not target.is_file() or not target.is_relative_to(site):
                found.append(f"{file.relative_to(site)}: the link {link.geturl()} leads nowhere")
    return found
