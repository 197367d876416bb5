"""Sphinx configuration for `make docs`.

The source directory is the whole repository, so that links work as they do on a code host.
"""

from __future__ import annotations

import re
import shutil
import sys
from pathlib import Path

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.transforms.post_transforms import SphinxPostTransform

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
sys.path.insert(0, str(HERE))  # for the extensions beside this file

import p2pnet  # noqa: E402

project = "p2pnet"
version = release = p2pnet.__version__
copyright = "the p2pnet contributors, Apache-2.0"

extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "sphinx_click",
    "diagrams",
    "error_index",
    "metrics_table",
]
root_doc = "README"
include_patterns = ["*.md", "docs/**.md", "docs/site/*.rst"]
exclude_patterns = [".*", "build"]  # .venv has pages, too

smartquotes = False  # keep quotes as users must type them
default_role = "py:obj"  # links to the named object, if there is one
myst_heading_anchors = 4
autodoc_member_order = "bysource"
autodoc_typehints_format = "short"
maximum_signature_line_length = 80
napoleon_use_rtype = False

html_theme = "pydata_sphinx_theme"
html_title = "p2pnet"
html_static_path = ["static"]
templates_path = ["templates"]
html_css_files = ["site.css"]
html_sidebars = {"**": ["pages.html"]}
html_copy_source = False
html_show_search_summary = False  # summaries need file access, which browsers deny
html_theme_options = {
    "navbar_center": [],
    "navbar_persistent": ["search-button-field"],
    "secondary_sidebar_items": ["page-toc"],
    "footer_start": ["copyright"],
    "footer_end": [],
    "show_prev_next": False,
}

# Generated pages, by the row of the README's table that they belong to.
GENERATED = {
    "Reference": [
        f"docs/site/{name}" for name in ("commands", "api", "errors", "metrics", "protocol")
    ],
    "Design": ["docs/site/inside"],
}


def add_contents(_: Sphinx, page: str, source: list[str]) -> None:
    """Makes the site's table of contents from README's table of pages."""
    if page != root_doc:
        return
    for row in re.findall(r"^\| \*\*(.+?)\*\* \| (.+) \|$", source[0], flags=re.MULTILINE):
        pages = [*re.findall(r"\]\(([\w/]+)\.md\)", row[1]), *GENERATED.get(row[0], [])]
        if pages:
            listed = "\n".join(pages)
            source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {row[0]}\n\n{listed}\n```\n"


class LinkCommands(SphinxPostTransform):
    """Links `p2pnet COMMAND …` in a text to that command's help."""

    default_priority = 500

    def run(self, **_: object) -> None:
        anchors = self.env.get_doctree("docs/site/commands").ids
        page = self.app.builder.get_relative_uri(self.env.docname, "docs/site/commands")
        for literal in list(self.document.findall(nodes.literal)):
            words = re.match(r"p2pnet [a-z-]+(?: [a-z-]+)?", literal.astext())
            if words is None or isinstance(literal.parent, nodes.reference | nodes.title):
                continue
            ids = [words[0].replace(" ", "-"), "-".join(words[0].split()[:2])]
            if found := next((anchor for anchor in ids if anchor in anchors), None):
                link = nodes.reference("", "", internal=True, refuri=f"{page}#{found}")
                literal.replace_self(link)
                link += literal


def finish(app: Sphinx, error: Exception | None) -> None:
    """Copies the README's page to index.html."""
    if error is None and app.builder.format == "html":
        shutil.copyfile(app.outdir / f"{root_doc}.html", app.outdir / "index.html")


def setup(app: Sphinx) -> None:
    app.connect("source-read", add_contents)
    app.connect("build-finished", finish)
    app.add_post_transform(LinkCommands)
