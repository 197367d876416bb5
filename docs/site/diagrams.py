"""Renders the pages' mermaid diagrams at build time, for the light and the dark theme."""

from __future__ import annotations

import subprocess
import sys
from hashlib import sha256
from pathlib import Path

from docutils import nodes
from pygments.lexers.special import TextLexer
from sphinx.application import Sphinx
from sphinx.errors import ExtensionError
from sphinx.transforms import SphinxTransform

MERMAID = Path(sys.prefix, "diagrams", "node_modules", ".bin", "mermaid")  # see the Makefile
FOLDER = Path("build", "diagrams")  # Sphinx needs images inside the source directory
THEMES = {"only-light": "neutral", "only-dark": "dark"}  # by the site theme's CSS classes


def render(source: str, theme: str) -> bytes:
    """Renders a diagram as SVG."""
    themed = f'%%{{init: {{"theme": "{theme}"}}}}%%\n{source}'
    command = [MERMAID, "render", "--format", "svg"]
    done = subprocess.run(command, input=themed.encode(), capture_output=True, check=False)
    if done.returncode:
        raise ExtensionError(f"mermaid cannot draw a diagram: {done.stderr.decode()}")
    return done.stdout


class Diagrams(SphinxTransform):
    """Replaces `mermaid` code blocks with images."""

    default_priority = 500

    def apply(self, **_: object) -> None:
        for block in list(self.document.findall(nodes.literal_block)):
            if block.get("language") == "mermaid" and MERMAID.exists():
                block.replace_self(
                    [self._image(block.astext(), *theme) for theme in THEMES.items()]
                )

    def _image(self, source: str, name: str, theme: str) -> nodes.image:
        file = FOLDER / f"{sha256(source.encode()).hexdigest()[:16]}-{theme}.svg"
        path = Path(self.app.srcdir, file)
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(render(source, theme))
        # An image with a width links to its file, which helps on small screens.
        return nodes.image(uri=f"/{file}", alt=source, classes=[name], width="100%")


def setup(app: Sphinx) -> dict[str, bool]:
    app.add_transform(Diagrams)
    app.add_lexer("mermaid", TextLexer)
    return {"parallel_read_safe": True}
