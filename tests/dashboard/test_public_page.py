"""The public page shows the community, and nothing private; members' text stays text."""

from __future__ import annotations

import math
import re
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import pytest
from browser import browsers, check_accessibility, open_page
from click.testing import CliRunner
from sample_view_model import NET, A, B

from p2pnet.cli import cli
from p2pnet.cli.dashboard.page import check_replaceable
from p2pnet.dashboard.page.rendering import curve_of, render
from p2pnet.errors import UsageError
from p2pnet.language.export.provenance import Provenance

NOW_MS = 1_800_000_000_000
PRIVATE = "cannot reach 203.0.113.9, nor read /home/ann/data"
HOSTILE = (
    "\"'></bdi></title></style><script>alert(1)</script><img src=//example.test/x onerror=alert(1)>"
    "{{7*7}}&lt;<!--" + "W" * 64
)


def view_of(text: str, *, running: bool = True, released: bool = True) -> dict[str, Any]:
    """A view model with `text` wherever a member chooses the text."""
    job = {
        "network": text, "network_id": NET, "state": "running" if running else "done",
        "detail": PRIVATE, "step": 100, "steps_done": 120, "steps": 400,
        "seconds_left": 4000 if running else None,
    }  # fmt: skip
    releases = [
        {
            "number": number, "current": number == 1, "name": text, "why": text, "step": 400,
            "model_digest": "d" * 64, "loss": loss, "accuracy": loss and 0.5, "proposed_at_ms": at,
        }
        for number, loss, at in ((2, None, 2**63), (1, 1.25, NOW_MS))
    ]  # fmt: skip
    person = {"id": B, "name": text}
    dataset = {"name": text, "samples": 36, "unit": "record", "size_bytes": 9000}
    sizes = {f"{kind}_bytes": 300 << 20 for kind in ("download", "round", "disk", "memory")}
    return {
        "invitation": {"link": "p2pnet://" + "x" * 300, "flags": [], "scope": "public"},
        "provenance": Provenance(text, "llama3.2"),
        "events": [{"text": PRIVATE}],
        "community": {
            "id": NET, "name": text, "name_in_commands": NET, "members": 12, "threshold": 1,
            "governors": [person], "trusted": [person], "infer": "anyone", "export": "owner",
            "mix": [["a", 1], ["b", 1], ["lost", 1]], "link": PRIVATE,
        },
        "community/state": {
            "jobs": [job] * running, "last_job": None if running else job,
            "cost": {"network": text, **sizes}, "text": {"machine": PRIVATE},
        },
        "community/networks": [NET],
        f"network/{NET}": {
            "name": text, "detail": PRIVATE, "trainable": released, "is_language_model": True,
            "round": [A, B],
            "training": {"after_step": 100, "scores": [(160, 2.5, None), (220, 1.5, None)]},
        },
        f"steps/{NET}": [(step, 1 + 3 * math.exp((100 - step) / 40), None) for step in range(221)],
        "community/decisions": {"releases": releases * released},
        "community/trainers": {
            "count": 103, "in_rounds": True,
            "rows": [
                {"id": peer, "name": text, "share": 0.25, "steps": 1, "samples": 8, "replays": 2}
                for peer in (A, B)
            ],
        },
        "community/data": {
            "a": dataset | {"by": person}, "b": dataset | {"by": None}, "lost": None,
        },
    }  # fmt: skip


class Parsed(HTMLParser):
    """A page's tags with the names of their attributes, its links, and its visible text."""

    def __init__(self, html: str) -> None:
        super().__init__()
        self.tags: list[tuple[str, ...]] = []
        self.links: set[str | None] = set()
        self.text = ""
        self.feed(html)
        self.text = " ".join(self.text.split())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append((tag, *(name for name, _ in attrs)))
        self.links |= {value for name, value in attrs if name in ("href", "src")}

    def handle_data(self, data: str) -> None:
        self.text += "" if self.lasttag == "style" else data


def text_of(view: dict[str, Any]) -> str:
    return Parsed(render(view, NOW_MS)).text


def test_it_shows_the_job_the_releases_and_how_to_join() -> None:
    text = text_of(view_of("atlas"))
    for expected in (
        "Step 120 of 400, on 2 machines. About 1 h 6 min left.",
        "Training loss 1.15, from 3.93",  # without the steps of the network's earlier job
        "Validation loss 1.50, from 2.50",
        "The current release is v1, of 2027-01-15",  # after a rollback
        "It builds on atlas, whose licence is llama3.2.",
        "Built with Llama.",
        "v2 atlas an unknown date",
        f"p2pnet chat {NET}",
        "8 samples · verified 2 updates · trusted node",
        "And 101 more.",
        "36 records from an anonymous member",
        "first download300.0 MiB",
        "p2pnet join p2pnet://x",
        "Written on 2027-01-15 at 08:00 UTC",
    ):
        assert expected in text
    assert "p2pnet export" not in text, "only governors may"


def test_it_says_when_there_is_no_job_or_release() -> None:
    text = text_of(view_of("atlas", running=False, released=False))
    for expected in ("No job is running", "Last job: atlas done", "no release yet", "builds on"):
        assert expected in text


def test_it_has_nothing_private_and_loads_nothing() -> None:
    html = render(view_of("atlas"), NOW_MS, source="https://example.test/p2pnet.git")
    assert not [secret for secret in ("203.0.113", "/home/ann", A, B) if secret in html]
    page = Parsed(html)
    assert page.links == {"data:,", "#join", "#model"}
    assert not {"script", "button", "form", "input"} & {tag for tag, *_ in page.tags}
    assert not re.search(r"url\(|@import", html)


@pytest.mark.parametrize("released", [True, False])
def test_hostile_text_changes_no_markup(released: bool) -> None:
    plain, hostile = (
        Parsed(render(view_of(text, released=released), NOW_MS, about=text))
        for text in ("PLAIN", f"{HOSTILE}\u202e\x1b")
    )
    assert (hostile.tags, hostile.links) == (plain.tags, plain.links)
    assert hostile.text.count(HOSTILE) == plain.text.count("PLAIN") > 10
    assert hostile.text.isprintable()


def test_a_curve_needs_two_points_and_may_be_flat() -> None:
    assert curve_of([(1, 2.0)], [(1, 2.0)]) is None
    flat = curve_of([], [(5, 0.0), (9, 0.0)])
    assert flat is not None
    assert (flat["trained_line"], flat["validated_line"]) == ("", "0.0,59.0 240.0,59.0")


def test_only_its_own_page_is_replaced(tmp_path: Path) -> None:
    file = tmp_path / "index.html"
    check_replaceable(tmp_path / "new" / "index.html")
    (tmp_path / ".git").mkdir()
    check_replaceable(file)
    for other in (file, tmp_path / "CNAME"):
        other.write_text("mine")
        refused = CliRunner().invoke(cli, ["community", "page", "--output", str(tmp_path)])
        assert isinstance(refused.exception, UsageError)
        assert f"has other files, such as {other.name}" in str(refused.exception)
    file.write_text(render(view_of("atlas"), NOW_MS))
    check_replaceable(file)


@pytest.mark.parametrize("source", ["/home/ann/p2pnet", "https://ann:secret@example.test/x.git"])
def test_a_private_source_is_refused(tmp_path: Path, source: str) -> None:
    words = ["community", "page", "--output", str(tmp_path), "--source", source]
    assert "give a public https:// URL" in CliRunner().invoke(cli, words).output


@pytest.mark.more
def test_it_fits_a_phone_and_needs_no_server(tmp_path: Path) -> None:
    file, requests = tmp_path / "index.html", []
    file.write_text(render(view_of(HOSTILE), NOW_MS, about=HOSTILE))
    with open_page() as page:
        page.set_viewport_size({"width": 320, "height": 640})
        page.on("request", lambda request: requests.append(request.url))
        page.goto(file.as_uri())
        browsers.expect(page.get_by_role("heading", level=1)).to_have_text(HOSTILE)
        assert page.evaluate("document.documentElement.scrollWidth") == 320
        check_accessibility(page)
    assert requests == [file.as_uri()]
