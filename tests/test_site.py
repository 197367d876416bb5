"""The site built by `make docs` has no broken links, and loads nothing from other hosts."""

from __future__ import annotations

from collections.abc import Iterator
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest

SITE = Path(__file__).parents[1] / "build" / "docs"
LOADED = {("link", "href"), ("script", "src"), ("img", "src"), ("iframe", "src")}
NAMES_ONLY = ("canonical", "search", "index", "next", "prev")  # links that browsers do not load


class Page(HTMLParser):
    """A page's links, loaded resources and anchors."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.places = {"", "top"}
        self.links: list[str] = []
        self.loads: list[str] = []
        self.feed(path.read_text())

    def handle_starttag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        given = {name: value or "" for name, value in attributes}
        self.places |= {given[name] for name in ("id", "name") if name in given}
        for name in given.keys() & {"href", "src"}:
            self.links.append(given[name])
            if (tag, name) in LOADED and given.get("rel") not in NAMES_ONLY:
                self.loads.append(given[name])


@pytest.fixture(scope="module")
def site() -> dict[Path, Page]:
    if not (SITE / "index.html").exists():
        pytest.skip("`make docs` builds the site")
    pages = (path for path in SITE.rglob("*.html") if "_static" not in path.parts)
    return {path.resolve(): Page(path) for path in pages}


def broken(site: dict[Path, Page]) -> Iterator[str]:
    for path, page in site.items():
        for link in page.links:
            to = urlsplit(link)
            if to.scheme or to.netloc:
                continue
            file = (path.parent / unquote(to.path)).resolve() if to.path else path
            if not file.exists():
                yield f"{path.relative_to(SITE)}: {link}"
            elif file in site and unquote(to.fragment) not in site[file].places:
                yield f"{path.relative_to(SITE)}: {link} is no place there"


def test_internal_links_resolve(site: dict[Path, Page]) -> None:
    assert len(site) > 20
    assert list(broken(site)) == []


def test_nothing_is_loaded_from_another_host(site: dict[Path, Page]) -> None:
    loaded = {link for page in site.values() for link in page.loads}
    assert [link for link in loaded if urlsplit(link).netloc] == []
