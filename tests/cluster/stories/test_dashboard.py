"""A running node's dashboard: metrics, access control, and the page in a real browser."""

from __future__ import annotations

import itertools
import json
import signal
import time
from collections.abc import Iterator
from dataclasses import dataclass
from http.client import HTTPConnection
from urllib.parse import urlsplit

import click
import pytest
from browser import browsers, check_accessibility, open_page
from click.testing import CliRunner
from digits import DIGITS, digits_batches, memory_for
from http_caller import Request, send
from prometheus_client.parser import text_string_to_metric_families
from swarm import START_S, Figure, Node, Swarm, until

import p2pnet
from p2pnet.cli.dashboard.dashboard import dashboard
from p2pnet.dashboard.launch import with_ticket

STEPS = 5


@dataclass(frozen=True)
class Watched:
    """A swarm with a briefly trained network; the first node serves a dashboard."""

    swarm: Swarm
    node: Node
    network: p2pnet.Network

    def get(self, path: str, method: str = "GET", **headers: str) -> tuple[int, str]:
        """Returns a response's status and body."""
        asked = HTTPConnection(urlsplit(self.node.ready["dashboard"]).netloc, timeout=START_S)
        asked.request(method, path, headers=headers)
        reply = asked.getresponse()
        text = reply.read().decode()
        asked.close()
        return reply.status, text


@pytest.fixture(scope="module")
def watched(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Watched]:
    with Swarm(tmp_path_factory.mktemp("watched")) as swarm:
        memory_option = memory_for(3)
        node = swarm.join("--dashboard", "127.0.0.1:0", *memory_option)
        swarm.bootstrap.write_text(node.link + "\n")
        swarm.grow(3, *memory_option)
        network = swarm.nodes[1].client.submit(DIGITS)
        for x, y in digits_batches(STEPS):
            network.train_step(x, y)
        network.finish()
        yield Watched(swarm, node, network)


@pytest.mark.more
def test_metrics_and_health_endpoints(watched: Watched) -> None:
    ready = watched.node.ready
    assert ready["metrics"] == f"{ready['dashboard']}/metrics"
    assert watched.swarm.nodes[1].ready["dashboard"] is None
    status, text = watched.get("/metrics")
    found = {family.name: family for family in text_string_to_metric_families(text)}
    assert status == 200
    assert found["p2pnet_members"].samples[0].value == 4
    assert found["p2pnet_process_cpu_seconds"].samples[0].value > 0
    assert watched.get("/health") == (
        200, json.dumps({"status": "ok", "peer_id": ready["peer_id"]}),
    )  # fmt: skip
    assert watched.get("/ready") == (200, json.dumps({"status": "ready", "members": 4}))


def test_dashboard_is_local_and_cannot_govern_without_its_token(watched: Watched) -> None:
    for headers in (
        {"Host": "evil.example"},
        {"Origin": "http://evil.example"},
        {"Origin": "null"},
    ):
        for path in ("/", "/metrics", "/changes", "/history?of=digits/fc1"):
            assert watched.get(path, **headers)[0] == 403
    assert watched.get("/metrics", "POST")[0] == 405
    assert watched.get("/governing/runs")[0] == 403
    assert watched.get("/etc/passwd")[0] == 404
    assert watched.get("/history?of=digits/nothing")[0] == 404
    assert "specify the VNode" in watched.get("/history?of=digits")[1]
    assert watched.get("/charter") == (200, "null")
    table = watched.get("/credits?of=digits&as=csv")[1]
    assert table.startswith("name,peer_id,steps,flops_per_sample,stored_bytes\n,12D3Ko")
    refused = watched.swarm.cli("join", "--dashboard", "0.0.0.0:0").sentence()
    assert "for this machine only" in refused
    assert "browsers refuse" in watched.swarm.cli("join", "--dashboard", ":6000").sentence()


def test_command_opens_the_nodes_dashboard_or_serves_its_own(watched: Watched) -> None:
    command = ("dashboard", "--no-browser", "--json")
    url = watched.node.ready["dashboard"]
    shown = watched.swarm.cli(*command, node=watched.node).json
    assert shown.pop("controls").startswith(f"{url}/#token=")
    assert shown == {"event": "ready", "dashboard": url, "metrics": f"{url}/metrics"}
    other = str(watched.swarm.nodes[1].data_dir)
    serving = watched.swarm.process(*command, "--data-dir", other)
    assert serving.next_event("ready")["dashboard"] != url
    serving.signal(signal.SIGINT)
    assert serving.wait() == 0


def test_a_browsers_arguments_have_no_token(watched: Watched, monkeypatch) -> None:
    launched: list[str] = []
    monkeypatch.setattr(click, "launch", launched.append)
    shown = CliRunner().invoke(dashboard, ["--json", "--data-dir", str(watched.node.data_dir)])
    token = json.loads(shown.stdout)["controls"].partition("#token=")[2]
    (url,) = launched
    assert token not in url
    assert f"Location: /#token={token}" in send(Request("GET", url, {}))[1]


@pytest.fixture
def page() -> Iterator[browsers.Page]:
    with open_page() as page:
        yield page


@pytest.mark.more
def test_a_browser_that_is_not_recognized_needs_the_token(
    watched: Watched, page: browsers.Page
) -> None:
    shown = watched.swarm.cli("dashboard", "--no-browser", "--json", node=watched.node).json
    url, token = shown["controls"].split("/#token=")
    page.goto(with_ticket(url, token))
    page.get_by_role("button", name="Found a community").wait_for()
    page.evaluate("localStorage.clear()")

    page.set_extra_http_headers({"X-Forwarded-For": "192.0.2.1"})
    page.goto(with_ticket(url, token))
    browsers.expect(page.get_by_text("This page is only for its node's user")).to_be_visible()
    browsers.expect(page.locator("#members tr")).to_have_count(0)
    page.goto(shown["controls"])
    page.get_by_role("link", name="Swarm").click()
    browsers.expect(page.locator("#members tr")).to_have_count(4)
    browsers.expect(page.get_by_text("This page is only for its node's user")).to_be_hidden()
    page.locator("#swarm-tab").get_by_text("Contributors").click()
    with page.expect_download() as download:
        page.locator(".credits a").click()
    assert download.value.suggested_filename == "digits-credits.csv"


@pytest.mark.more
@pytest.mark.release
def test_seven_tabs_share_one_stream(watched: Watched, page: browsers.Page) -> None:
    """With a stream for each, the seventh would not load: a browser has six connections."""
    tabs = [page, *(page.context.new_page() for _ in range(6))]
    for tab in tabs:
        tab.goto(watched.node.ready["dashboard"])
        browsers.expect(tab.locator("#members tr")).to_have_count(4)
    for tab in tabs[:-1]:
        tab.close()
    has_lock = "async () => !(await navigator.locks.query()).pending.length"
    until(lambda: tabs[-1].evaluate(has_lock), START_S, "the last tab takes over")
    browsers.expect(tabs[-1].locator("#live")).to_have_text("Live")
    browsers.expect(tabs[-1].locator("#members tr")).to_have_count(4)


@pytest.mark.more
def test_a_browser_shows_the_swarm_and_follows_a_kill(
    watched: Watched, page: browsers.Page, figure: Figure
) -> None:
    mine, other = (
        watched.swarm.cli("charter", "key", "--json", node=node).json["governor"]
        for node in watched.swarm.nodes[:2]
    )
    begin = ("charter", "new", "club", "--threshold", "1", "--governor", mine)
    share = ("propose", "--threshold", "2", "--add-governor", other, "--why", "two eyes more")
    for command in (begin, share):
        assert watched.swarm.cli(*command, node=watched.node).rc == 0
    page.goto(watched.node.ready["dashboard"])
    browsers.expect(page.get_by_role("heading", name="digits")).to_be_visible()
    browsers.expect(page.get_by_text(f"step {STEPS}, committed up to {STEPS}")).to_be_visible()
    browsers.expect(page.locator(".loss figcaption")).to_contain_text("from 2.")
    browsers.expect(page.locator("#members tr")).to_have_count(4)
    browsers.expect(page.get_by_role("region", name="This machine")).to_contain_text("offers")
    browsers.expect(page.get_by_role("heading", name="Releases")).to_be_hidden()

    browsers.expect(page.get_by_role("heading", name="Charter of club")).to_be_visible()
    browsers.expect(page.get_by_role("heading", name="two eyes more")).to_be_visible()
    browsers.expect(page.get_by_role("row", name="threshold 1 2")).to_be_visible()
    page.get_by_text("Contributors").click()
    browsers.expect(page.locator(".credits tbody tr").first).to_contain_text(f"{STEPS}")

    # Keyboard navigation
    focused = page.locator("button:focus")  # scrollable boxes are in the tab order too
    until(lambda: page.keyboard.press("Tab") or focused.get_by_text("fc1").count(), START_S, "Tab")
    page.keyboard.press("ArrowRight")
    page.keyboard.press("Enter")
    browsers.expect(page.get_by_role("dialog", name="digits/act1")).to_contain_text("submitted")
    page.keyboard.press("Escape")
    browsers.expect(focused).to_contain_text("act1")

    # During training
    batches = itertools.cycle(digits_batches(STEPS))
    traffic = page.locator(".traffic")
    until(
        lambda: (
            watched.network.train_step(*next(batches))
            and "B/s between" in (traffic.text_content() or "")
        ),
        START_S,
        "traffic",
    )
    browsers.expect(page.locator(".busy text").nth(1)).to_contain_text("B/s")
    traffic.locator("summary").click()
    browsers.expect(traffic.get_by_role("listitem").first).to_be_visible()
    watched.network.finish()

    check_accessibility(page)

    victim = watched.swarm.nodes[-1]
    row = page.locator("#members").get_by_role("row", name=victim.peer_id[-8:])
    browsers.expect(row).to_contain_text("alive")
    at = victim.kill()
    browsers.expect(row).to_contain_text("failed")
    figure(f"the dashboard shows a kill after {time.monotonic() - at:.2f} s")
    browsers.expect(page.get_by_role("log")).to_contain_text(f"{victim.peer_id[-8:]} has failed")

    assert watched.node.process.err == ""
    watched.node.kill()
    browsers.expect(page.get_by_text("The node does not answer")).to_be_visible()
