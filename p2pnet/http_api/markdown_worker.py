"""Renders a reply's Markdown as HTML that is safe to insert into the chat page.

A reply is untrusted: its HTML stays text, an image becomes a link, and links open only web pages
and mail. `markdown` runs this file as a script, so it imports nothing of p2pnet.
"""

from __future__ import annotations

import faulthandler
import json
import os
import re
import signal
import sys
from collections.abc import Sequence
from html import escape

import pygments
from markdown_it import MarkdownIt
from markdown_it.renderer import RendererHTML
from markdown_it.rules_inline import StateInline
from markdown_it.token import Token
from markdown_it.utils import EnvType, OptionsDict
from pygments.formatters.html import HtmlFormatter
from pygments.lexers import get_lexer_by_name
from pygments.util import ClassNotFound

MARKDOWN_CELLS_MAX = 20_000  # short rows are padded, so a small text can make a huge table
# An operand is a bracket, or a letter or digit of a script that puts spaces between its words.
_OPERAND = r"[^\W_\u0e00-\u0eff\u2e80-\ud7ff]"
_OPERATOR = re.compile(rf"(?:(?<={_OPERAND})|(?<=[)\]]))\*{{1,2}}(?={_OPERAND}|[(\[])")


def to_html(text: str) -> str:
    """Renders CommonMark, with GitHub's tables, strikethrough and bare links."""
    parser = _Parser("gfm-like", {"html": False, "breaks": True}, renderer_cls=_Renderer)
    parser.disable("reference")  # a definition would be invisible, and yet be kept in an example
    parser.inline.ruler.before("emphasis", "operator", _operator)
    assert parser.linkify is not None
    parser.linkify.set({"fuzzy_link": False, "fuzzy_email": False})  # main.py is not a site
    lines = text.splitlines()
    if len(lines) * max((line.count("|") for line in lines), default=0) > MARKDOWN_CELLS_MAX:
        parser.disable("table")
    return str(parser.render(text))


def _operator(state: StateInline, silent: bool) -> bool:
    """Keeps the asterisks of 2*3*4 and x**2, which CommonMark takes for emphasis."""
    if found := _OPERATOR.match(state.src, state.pos, state.posMax):
        if not silent:
            state.pending += found[0]
        state.pos = found.end()
    return found is not None


class _Parser(MarkdownIt):
    def validateLink(self, url: str) -> bool:
        return url.lower().startswith(("http://", "https://", "mailto:"))


class _Renderer(RendererHTML):
    """Each method renders the tokens of its name."""

    def link_open(
        self, tokens: Sequence[Token], idx: int, options: OptionsDict, env: EnvType
    ) -> str:
        return _link_tag(str(tokens[idx].attrs["href"]))

    def image(self, tokens: Sequence[Token], idx: int, options: OptionsDict, env: EnvType) -> str:
        url = str(tokens[idx].attrs["src"])
        return f"{_link_tag(url)}Image: {escape(tokens[idx].content or url)}</a>"

    def fence(self, tokens: Sequence[Token], idx: int, options: OptionsDict, env: EnvType) -> str:
        language = tokens[idx].info.strip().partition(" ")[0].lower()
        code = _highlighted(tokens[idx].content, language)
        return f'<pre data-language="{escape(language)}"><code>{code}</code></pre>\n'


def _highlighted(code: str, language: str) -> str:
    try:
        lexer = get_lexer_by_name(language, stripnl=False)
    except ClassNotFound:
        return escape(code)
    if "raw" in lexer.aliases:  # it takes the names of tokens, and so of classes, from the text
        return escape(code)
    return pygments.highlight(code, lexer, HtmlFormatter(nowrap=True))


def _link_tag(url: str) -> str:
    url = escape(url)
    return f'<a href="{url}" title="{url}" target="_blank" rel="noopener noreferrer">'


def main() -> None:
    """Answers each JSON line [text, seconds] with a line of HTML, or exits after that time."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # it ends with its input
    with open(os.devnull, "w") as nowhere:
        for line in sys.stdin.buffer:
            text, timeout_s = json.loads(line)
            faulthandler.dump_traceback_later(timeout_s, exit=True, file=nowhere)  # needs no GIL
            html = to_html(text)
            faulthandler.cancel_dump_traceback_later()
            sys.stdout.write(json.dumps(html) + "\n")
            sys.stdout.flush()


if __name__ == "__main__":
    main()
