"""Replies are rendered as HTML that runs and loads nothing, in a process with a deadline."""

from __future__ import annotations

import re

import aiohttp
import pytest
from api_server import server

from p2pnet.http_api import markdown
from p2pnet.http_api.markdown_worker import to_html


@pytest.mark.parametrize(
    ("text", "tags"),
    [
        ("## Title", "h2"),
        ("- *a*\n\n1. ~~b~~", "ul ol li em s"),
        ("|a|b|\n|-|-|\n|1|2|", "table thead tbody tr th td"),
        ("See https://example.org.", "p a"),
        ("main.py", "p"),
        ("```python\nif x: '<b>'", "pre code span"),
        ('```"><b>\n<b>\n```', "pre code"),
        ("<script>1</script><img src=x>", "p"),
        ("![<b>](https://example.org/a.png)", "p a"),
        ("![a](data:image/png;base64,AA) [b](JavaScript:1) [c](/#owner=x) [d](//a)", "p"),
        ("[hidden]: https://example.org", "p a"),
        pytest.param("|a" * 200 + "\n" + "|-" * 200 + "\nb" * 200, "p br", id="huge table"),
    ],
)
def test_markdown_becomes_only_these_tags(text: str, tags: str) -> None:
    assert set(re.findall(r"<(\w+)", to_html(text))) == set(tags.split())


@pytest.mark.parametrize(
    "text", ["2*3*4 = 24", "3*12 + 5*8", "x**2 + y**2", "(a+b)*(c+d)*2", "π*r*r", "2 * 3 * 4"]
)
def test_arithmetic_is_shown_as_written(text: str) -> None:
    assert to_html(text) == f"<p>{text}</p>\n"
    assert to_html(f"**{text}**, [{text}](https://example.org)").count(text) == 2


@pytest.mark.parametrize("text", ["**24**.", "(**a**)", "这是**重点**内容", "**a**-b"])
def test_emphasis_stays(text: str) -> None:
    assert "<strong>" in to_html(text)


def test_a_link_opens_elsewhere_and_shows_where_it_leads() -> None:
    assert to_html('[a](https://example.org/"b "other")') == (
        '<p><a href="https://example.org/%22b" title="https://example.org/%22b" target="_blank" '
        'rel="noopener noreferrer">a</a></p>\n'
    )


@pytest.mark.medium
@pytest.mark.runs_on("asyncio")
async def test_rendering_has_limits_and_recovers(monkeypatch: pytest.MonkeyPatch) -> None:
    async with server() as (_, url), aiohttp.ClientSession(url) as http:
        for text, timeout_s, status in (
            (None, 60, 400),
            ("a" * (markdown.MARKDOWN_CHARS_MAX + 1), 60, 400),
            ("```c\nint a" + " " * 90_000 + "!", 0.001, 503),
            ("**ö**", 60, 200),
        ):
            monkeypatch.setattr(markdown, "MARKDOWN_S", timeout_s)
            reply = await http.post("/markdown", json={"text": text})
            body = await reply.json()
            assert reply.status == status
        assert body == {"html": "<p><strong>ö</strong></p>\n"}
