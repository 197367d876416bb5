"""The directive `error-index`, which lists the error messages in the code."""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator
from pathlib import Path

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective

from p2pnet import errors

CODE = Path(errors.__file__).parent
FOR_USERS = (errors.UsageError, errors.LocalError, errors.UnreachableError, errors.RefusedError)
WORDS_MIN = 3  # shorter messages only wrap another one


def template(message: ast.expr) -> str:
    """The text of a message, with "…" for interpolated values."""
    match message:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(template(part) for part in parts)
        case ast.BinOp(left=left, right=right):
            return template(left) + template(right)
    return "…"


def messages() -> Iterator[tuple[type[errors.P2PNetError], str]]:
    """Yields each user-facing message with its error class."""
    for file in sorted(CODE.rglob("*.py")):
        for node in ast.walk(ast.parse(file.read_text())):
            match node:
                case ast.Call(func=ast.Name(id=name), args=[message, *_]):
                    kind = getattr(errors, name, None)
                    if inspect.isclass(kind) and issubclass(kind, FOR_USERS):
                        text = template(message)
                        if len(re.findall(r"[a-z]{2,}", text)) >= WORDS_MIN:
                            yield kind, text


class ErrorIndex(SphinxDirective):
    """A section for each kind of error."""

    def run(self) -> list[nodes.Node]:
        by_kind: dict[type[errors.P2PNetError], dict[str, None]] = {}
        for kind, text in messages():
            by_kind.setdefault(kind, {})[text] = None
        return [self._section(kind, by_kind[kind]) for kind in sorted(by_kind, key=_order)]

    def _section(self, kind: type[errors.P2PNetError], texts: dict[str, None]) -> nodes.section:
        section = nodes.section(ids=[nodes.make_id(kind.__name__)])
        section += nodes.title(text=kind.__name__)
        section += nodes.paragraph(text=(inspect.getdoc(kind) or "").split("\n\n")[0])
        listed = nodes.bullet_list()
        for text in sorted(texts, key=lambda message: message.strip("…: ").lower()):
            words = [
                nodes.literal(text=part) if i % 2 else nodes.Text(part)
                for i, part in enumerate(text.split("`"))
            ]
            listed += nodes.list_item("", nodes.paragraph("", "", *words))
        section += listed
        return section


def _order(kind: type[errors.P2PNetError]) -> int:
    return list(vars(errors).values()).index(kind)


def setup(app: Sphinx) -> dict[str, bool]:
    app.add_directive("error-index", ErrorIndex)
    return {"parallel_read_safe": True}
