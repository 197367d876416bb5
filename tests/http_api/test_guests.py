"""Guests chat and suggest corrections by a link, within limits, and can do nothing else."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from api_server import ANSWERS, Swarm, stub_network
from browser import DEFAULT_BROWSER, TIMEOUT_MS
from chat_page import api, opened, send_message

from p2pnet.base.datadir import write_private
from p2pnet.base.owned_files import find_owned_files, is_dedicated
from p2pnet.errors import UsageError
from p2pnet.http_api.access import Access
from p2pnet.http_api.examples import ExampleRoutes
from p2pnet.http_api.guests import link, routes, server
from p2pnet.http_api.http_owner import Owner, new_token
from p2pnet.http_api.http_server import listen
from p2pnet.http_api.page import PAGE_PATHS
from p2pnet.http_api.server import Api
from p2pnet.language.feedback import contributing, suggestions
from p2pnet.language.feedback.saved_examples import SavedExamples, new_example
from p2pnet.net import identity
from p2pnet.platforms.callers import Callers

pytestmark = pytest.mark.runs_on("asyncio")

TOKEN = new_token()
HOUR_MS = 3_600_000
HI = [{"role": "user", "content": "Hi"}]
CHAT, QUESTION = "/v1/chat/completions", {"model": "lm", "messages": HI}
ENDLESS_QUESTION = {"model": "lm", "messages": [{"role": "user", "content": "Sing"}]}
SUGGESTION = {"name": "Zoë", "prompt": HI, "reply": "Ahoy"}
GUEST_ROUTES = {
    ("GET", "/v1/models"), ("POST", CHAT), ("GET", "/waits/1"), ("POST", "/markdown"),
    ("POST", "/suggestions"),
}  # fmt: skip


@pytest.fixture(autouse=True)
def listeners(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The guests' sockets, on a machine that has only loopback, and whose rates never refill."""
    sockets = []

    def recording_listen(address: str, token: str) -> Any:
        assert address.startswith("127.0.0.1:")
        sockets.append(listen(address, token))
        return sockets[-1]

    monkeypatch.setattr(routes, "listen", recording_listen)
    monkeypatch.setattr(link, "machine_ips", list)
    monkeypatch.setattr(server, "monotonic", lambda: 0.0)
    return sockets


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


def routes_of(app: web.Application) -> set[tuple[str, str]]:
    found = {(each.method, each.resource.canonical) for each in app.router.routes()}
    found = {(verb, re.sub("^/chat/", "/", path).format(id=1, name="lm")) for verb, path in found}
    return {(verb, path) for verb, path in found if verb != "HEAD" and path not in PAGE_PATHS}


@asynccontextmanager
async def member(data_dir: Path, persistent: bool = True) -> AsyncIterator[tuple[Any, Any]]:
    """The owner's HTTP client for a chat that is framed as in the dashboard, and the swarm."""
    swarm: Any = Swarm()
    swarm.owner, swarm.script.doubt, swarm.script.stuck = lambda: None, -20.0, "Sing"
    swarm._networks["week1"] = stub_network(swarm._networks["lm"].writer, trainable=True)
    identity.load_or_create(data_dir / "owner")
    access = Access(owner=Owner(TOKEN), prefix="/chat")
    handlers = Api(swarm, access)
    app, chat = web.Application(), handlers.app()
    ExampleRoutes(swarm, data_dir, access.owner).add_to(chat)
    routes.GuestRoutes(handlers, swarm, data_dir, access.owner, persistent=persistent).add_to(chat)

    async def frame(request: web.Request) -> web.Response:
        text = f'<iframe src="chat/#owner={TOKEN}" width=900 height=650></iframe>'
        return web.Response(text=text, content_type="text/html")

    app.router.add_get("/", frame)
    app.add_subapp("/chat", chat)
    async with TestClient(TestServer(app), headers=bearer(TOKEN)) as owner:
        yield owner, swarm


async def call(http: Any, verb: str, path: str, body: Any = None, status: int = 200, **more) -> Any:
    async with http.request(verb, path, json=body, **more) as reply:
        assert reply.status == status, (verb, path, await reply.text())
        return await (reply.json() if reply.content_type == "application/json" else reply.text())


async def new_link(owner: Any, **address: Any) -> dict[str, Any]:
    return (await call(owner, "POST", "/chat/guests", {"host": "127.0.0.1", **address}))["link"]


def guest_of(shown: dict[str, Any]) -> aiohttp.ClientSession:
    token = shown["url"].partition("#guest=")[2]
    return aiohttp.ClientSession(f"http://127.0.0.1:{shown['port']}", headers=bearer(token))


async def test_each_route_needs_its_own_token(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(Callers, "is_own_program", lambda *_: False)
    async with member(tmp_path) as (owner, _), guest_of(await new_link(owner)) as guest:
        stored = link.LinkFile(tmp_path).read()
        assert routes_of(server.GuestServer(None, None, None, stored).app()) == GUEST_ROUTES
        for verb, path in GUEST_ROUTES:
            for token in ("", "é", f"{stored.token}0", TOKEN):
                await call(guest, verb, path, status=401, headers=bearer(token))
        for verb, path in routes_of(owner.app) - {("GET", "/health")}:
            await call(owner, verb, f"/chat{path}", status=401, headers=bearer(stored.token))
            if (verb, path) not in GUEST_ROUTES:
                await call(guest, verb, path, status=405 if path == "/suggestions" else 404)


async def test_guests_get_only_the_communitys_model(tmp_path: Path) -> None:
    async with member(tmp_path) as (owner, swarm), guest_of(await new_link(owner)) as guest:
        assert [row["id"] for row in (await call(guest, "GET", "/v1/models"))["data"]] == ["lm"]
        await call(guest, "POST", CHAT, QUESTION | {"model": "week1"}, 404)
        community = SimpleNamespace(community_id="", name="club", release=True)
        swarm.community = AsyncMock(return_value=community)
        assert [row["id"] for row in (await call(guest, "GET", "/v1/models"))["data"]] == ["club"]
        await call(guest, "POST", CHAT, QUESTION, 404)
        community.community_id = "another"
        await call(guest, "POST", CHAT, QUESTION | {"model": "club"}, 401)
        await call(guest, "POST", "/suggestions", SUGGESTION, 401)
        assert "community has changed" in (await call(owner, "GET", "/chat/guests"))["problem"]


@pytest.mark.parametrize("proxy_url", ["", "https://chat.example"])
async def test_sizes_and_rates_are_limited(tmp_path, monkeypatch, proxy_url: str) -> None:
    monkeypatch.setattr(server, "GUEST_REPLY_TOKENS_MAX", 2)
    monkeypatch.setattr(server, "GUEST_QUESTIONS_PER_MINUTE", 3)
    monkeypatch.setattr(server, "GUEST_SUGGESTIONS_PER_MINUTE", 1)
    async with (
        member(tmp_path) as (owner, _),
        guest_of(await new_link(owner, proxy_url=proxy_url)) as guest,
    ):
        events = await call(guest, "POST", CHAT, QUESTION | {"max_tokens": 99, "n": 2})
        assert events.count('"length"') == 1
        system = {"role": "system", "content": "a"}
        await call(guest, "POST", CHAT, QUESTION | {"messages": [system, *HI]}, 400)
        for path in (CHAT, "/suggestions", "/markdown"):
            await call(guest, "POST", path, {"text": "a" * server.GUEST_BODY_BYTES_MAX}, 413)
        other = {"X-Forwarded-For": "192.0.2.1"}
        for path, body in ((CHAT, QUESTION), ("/suggestions", SUGGESTION)):
            await call(guest, "POST", path, body, 429)
            await call(guest, "POST", path, body, 200 if proxy_url else 429, headers=other)


@pytest.mark.medium
async def test_revoking_ends_replies_and_the_secret(tmp_path, monkeypatch, listeners) -> None:
    monkeypatch.setattr(server, "GUEST_OPEN_QUESTIONS_MAX", 1)
    async with member(tmp_path) as (owner, _), guest_of(await new_link(owner)) as guest:
        await call(owner, "POST", "/chat/guests", {"host": "127.0.0.1"}, 400)
        async with guest.post(CHAT, json=ENDLESS_QUESTION) as reply:
            await call(guest, "POST", CHAT, QUESTION, 429)
            assert (await call(owner, "DELETE", "/chat/guests"))["link"] is None
            with pytest.raises(aiohttp.ClientError):
                await reply.read()
        assert listeners[0].fileno() == -1
        assert link.LinkFile(tmp_path).read() is None
        async with guest_of(await new_link(owner)) as later:
            await call(later, "GET", "/v1/models", status=401, headers=guest.headers)


async def test_a_question_waits_for_its_turn_until_a_deadline(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(server, "GUEST_REPLIES_MAX", 1)
    async with member(tmp_path) as (owner, _), guest_of(await new_link(owner)) as guest:
        async with guest.post(CHAT, json=ENDLESS_QUESTION):
            with monkeypatch.context() as hurried:
                hurried.setattr(server, "GUEST_QUEUED_S", 0.05)
                assert "too busy" in await call(guest, "POST", CHAT, QUESTION)
        assert "[DONE]" in await call(guest, "POST", CHAT, QUESTION)
        monkeypatch.setattr(server, "GUEST_REQUEST_S", 0.2)
        with pytest.raises(aiohttp.ClientError):
            await call(guest, "POST", CHAT, ENDLESS_QUESTION)


@pytest.mark.medium
async def test_a_class_behind_one_address_is_answered_and_lets_others_in(tmp_path: Path) -> None:
    async with (
        member(tmp_path) as (owner, _),
        guest_of(await new_link(owner, proxy_url="https://chat.example")) as guest,
    ):
        first = [
            await guest.post(CHAT, json=ENDLESS_QUESTION) for _ in range(server.GUEST_REPLIES_MAX)
        ]
        # These have their headers while they wait, so that no proxy gives up.
        rest = [await guest.post(CHAT, json=ENDLESS_QUESTION) for _ in range(60 - len(first))]
        other = await guest.post(CHAT, json=QUESTION, headers={"X-Forwarded-For": "192.0.2.1"})
        first[0].close()
        assert "[DONE]" in await other.text()
        assert {reply.status for reply in rest} == {200}
        for reply in (*first, *rest):
            reply.close()
        texts = await asyncio.gather(*(call(guest, "POST", CHAT, QUESTION) for _ in range(60)))
        assert all("[DONE]" in text for text in texts)


async def test_idle_connections_give_way(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(routes, "GUEST_CONNECTIONS_MAX", 1)
    async with member(tmp_path) as (owner, _), guest_of(shown := await new_link(owner)) as guest:
        reader, writer = await asyncio.open_connection("127.0.0.1", shown["port"])
        await call(guest, "GET", "/v1/models")
        assert await reader.read() == b""
        writer.close()


@pytest.mark.medium
async def test_a_request_outlasts_idle_connections(tmp_path: Path, monkeypatch) -> None:
    # Closing an idle connection can still fail a request that has just been sent on it.
    assert routes.GUEST_CONNECTIONS_MAX > 60 * 6, "sixty browsers lose none"
    monkeypatch.setattr(routes, "GUEST_CONNECTIONS_MAX", 20)
    async with member(tmp_path) as (owner, _), guest_of(shown := await new_link(owner)) as guest:
        busy, body = await asyncio.open_connection("127.0.0.1", shown["port"]), b'{"text": "Hi"}'
        busy[1].write(
            f"POST /markdown HTTP/1.1\r\nHost: a\r\nContent-Length: {len(body)}\r\n"
            f"Authorization: {guest.headers['Authorization']}\r\n\r\n".encode()
        )
        await call(guest, "GET", "/v1/models")
        idle = [await asyncio.open_connection("127.0.0.1", shown["port"]) for _ in range(30)]
        assert await idle[30 - routes.GUEST_CONNECTIONS_MAX][0].read() == b""
        busy[1].write(body)
        assert await busy[0].readline() == b"HTTP/1.1 200 OK\r\n"
        for _, writer in (busy, *idle):
            writer.close()


async def test_a_link_is_off_by_default_and_outlasts_a_restart(
    tmp_path, monkeypatch, listeners
) -> None:
    async with member(tmp_path) as (owner, _):
        for wrong in (
            {"host": ""},
            {"host": None},
            {"port": 65536},
            {"port": 6666},  # which browsers block
            {"proxy_url": "https://chat.example:10080/"},
            {"proxy_url": "chat"},
            {"hours": 0},
        ):
            await call(owner, "POST", "/chat/guests", {"host": "127.0.0.1"} | wrong, 400)
        assert not listeners
        shown = await new_link(owner)
        kept = listeners[0].dup()  # so that no other test gets its port
    assert listeners[0].fileno() == -1
    async with member(tmp_path, persistent=False) as (owner, _):
        assert (await call(owner, "GET", "/chat/guests"))["link"] is None

    def offline(address: str, token: str) -> None:
        raise UsageError(f"no {address}")

    monkeypatch.setattr(routes, "listen", offline)
    monkeypatch.setattr(routes, "GUEST_LISTEN_EVERY_S", 0.01)
    async with member(tmp_path) as (owner, _), guest_of(shown) as guest:
        status = await call(owner, "GET", "/chat/guests")
        assert (status["link"], status["problem"]) == (shown, f"no 127.0.0.1:{shown['port']}")
        monkeypatch.setattr(routes, "listen", lambda address, token: kept)
        await call(guest, "GET", "/v1/models")
        assert not (await call(owner, "GET", "/chat/guests"))["problem"]


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    clock = SimpleNamespace(now_ms=0)
    monkeypatch.setattr(link, "wall_ms", lambda: clock.now_ms)
    return clock


@pytest.mark.parametrize(("chosen", "hours"), [({}, 24), ({"hours": 2}, 2)])
async def test_an_expired_link_is_refused_at_once(tmp_path, clock, chosen, hours: int) -> None:
    async with (
        member(tmp_path) as (owner, _),
        guest_of(shown := await new_link(owner, **chosen)) as guest,
    ):
        assert shown["expires_at_ms"] == hours * HOUR_MS
        clock.now_ms = hours * HOUR_MS - 1
        await call(guest, "GET", "/v1/models")
        clock.now_ms += 1
        assert "expired" in str(await call(guest, "GET", "/v1/models", status=401))


async def test_expiry_ends_replies_and_the_listener(
    tmp_path, monkeypatch, clock, listeners
) -> None:
    monkeypatch.setattr(routes, "GUEST_EXPIRY_CHECK_S", 0.01)
    async with member(tmp_path) as (owner, _), guest_of(await new_link(owner)) as guest:
        async with guest.post(CHAT, json=ENDLESS_QUESTION) as reply:
            clock.now_ms = 24 * HOUR_MS
            with pytest.raises(aiohttp.ClientError):
                await reply.read()
        assert listeners[0].fileno() == -1
        status = await call(owner, "GET", "/chat/guests")
        assert (status["link"], status["problem"]) == (
            None,
            "your link has expired: create another",
        )
        await new_link(owner)
        assert not (await call(owner, "GET", "/chat/guests"))["problem"]


async def test_a_link_of_0_6_0_works_for_a_day_despite_restarts(tmp_path, clock, listeners) -> None:
    stored = {
        "host": "127.0.0.1",
        "port": 0,
        "proxy_url": "",
        "token": "5" * 32,
        "community_id": "",
    }
    write_private(tmp_path / "guests" / "link.json", json.dumps(stored).encode())
    for clock.now_ms in (0, 23 * HOUR_MS):
        async with member(tmp_path) as (owner, _):
            shown = (await call(owner, "GET", "/chat/guests"))["link"]
            assert shown["expires_at_ms"] == 24 * HOUR_MS
            async with guest_of(shown | {"port": listeners[-1].getsockname()[1]}) as guest:
                await call(guest, "GET", "/v1/models", headers=bearer(stored["token"]))
    clock.now_ms = 24 * HOUR_MS
    async with member(tmp_path) as (owner, _):
        assert (await call(owner, "GET", "/chat/guests"))["link"] is None
    assert (len(listeners), link.LinkFile(tmp_path).read()) == (2, None)


async def test_a_suggestion_changes_no_example_until_it_is_accepted(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(suggestions, "SUGGESTIONS_MAX", 2)
    saved = SavedExamples(tmp_path)
    own = saved.save(new_example(HI, "Mine"))
    async with member(tmp_path) as (owner, _), guest_of(await new_link(owner)) as guest:
        for wrong in ({"name": " \u202e"}, {"name": "a" * 41}, {"reply": " "}, {"prompt": []}):
            await call(guest, "POST", "/suggestions", SUGGESTION | wrong, 400)
        for name, status in (("Zoë", 200), ("Zoë", 200), ("Max", 200), ("Eve", 400)):
            await call(guest, "POST", "/suggestions", SUGGESTION | {"name": name}, status)
        assert is_dedicated(tmp_path)
        assert {*tmp_path.glob("*/*")} < {*find_owned_files(tmp_path)}
        ids = {row["name"]: row["id"] for row in await call(owner, "GET", "/chat/suggestions")}
        await call(owner, "DELETE", f"/chat/suggestions/{ids['Max']}")
        await call(owner, "POST", f"/chat/suggestions/{ids['Max']}", status=404)
        assert list(saved.read()) == [own]
        await call(owner, "POST", f"/chat/suggestions/{ids['Zoë']}")
        assert list(saved.read().values()) == [new_example(HI, "Ahoy")]
        assert await call(owner, "GET", "/chat/suggestions") == []


@pytest.mark.more
async def test_a_guest_revises_suggestions_and_the_member_edits_one(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(contributing, "last_contribution", AsyncMock(return_value=None))
    async with member(tmp_path) as (owner, _), opened() as (page, _):
        await page.goto((await new_link(owner))["url"])
        for count in (1, 2):
            await send_message(page, "Hi")
            await api.expect(page.locator(".feedback")).to_have_count(count)
        for at, reply in ((0, "Code 4711"), (1, "Mondays"), (0, "Ask Ann"), (1, "Fridys")):
            panel = page.locator(".feedback").nth(at)
            await panel.get_by_role("button", name="Suggest a correction").click()
            await panel.get_by_label("The right reply").fill(reply)
            await panel.get_by_label("Your name").fill("Zoë")
            await panel.get_by_role("button", name="Send suggestion").click()
            await panel.get_by_text("Thank you").wait_for()
        later = [*HI, {"role": "assistant", "content": "Ask Ann"}, *HI]
        waiting = await call(owner, "GET", "/chat/suggestions")
        assert {row["reply"]: row["prompt"] for row in waiting} == {"Ask Ann": HI, "Fridys": later}

        await page.goto(str(owner.make_url("/")))
        chat = page.frame_locator("iframe")
        await chat.get_by_role("button", name="Examples").click()
        first, second = (chat.locator("#suggestions .card").nth(at) for at in range(2))
        await second.get_by_role("button", name="Edit").click()
        await second.get_by_label("Reply").fill("Fridays")
        await second.get_by_role("button", name="Accept").dblclick()
        await chat.get_by_role("button", name="Contribute 1 example").wait_for()
        await first.get_by_role("button", name="Dismiss").dblclick()
        await first.get_by_role("button", name="Accept after all").click()
        await chat.get_by_role("button", name="Contribute 2 examples").wait_for()
        assert await call(owner, "GET", "/chat/suggestions") == []
    expected = [new_example(later, "Fridays"), new_example(HI, "Ask Ann")]
    assert list(SavedExamples(tmp_path).read().values()) == expected


@pytest.mark.more
async def test_a_guests_correction_reaches_the_members_page(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(contributing, "last_contribution", AsyncMock(return_value=None))

    async def press(within: Any, name: str) -> None:
        await within.get_by_role("button", name=name, exact=True).click()

    async with member(tmp_path) as (owner, _), opened() as (page, _):
        await page.goto(str(owner.make_url("/")))
        chat = page.frame_locator("iframe")
        await press(chat, "Guests")
        await chat.get_by_label("Network address").select_option("127.0.0.1")
        await press(chat, "Create link")
        await api.expect(chat.locator("#guest-qr")).not_to_have_js_property("naturalWidth", 0)
        await chat.get_by_text("The link expires on").wait_for()

        phone = await page.context.browser.new_page(has_touch=True)
        phone.set_default_timeout(TIMEOUT_MS)
        await phone.set_viewport_size({"width": 320, "height": 640})
        await phone.goto(await chat.locator("#guest-url").inner_text())
        await phone.get_by_text("This connection is not encrypted").wait_for()
        await send_message(phone, "Hi")
        await press(phone, "Suggest a correction")
        await api.expect(phone.get_by_label("The right reply")).to_have_value(ANSWERS["Hi"])
        await phone.get_by_label("The right reply").fill("Ahoy")
        await phone.get_by_label("Your name").fill("<b>Zoë")
        await press(phone, "Send suggestion")
        await phone.get_by_text("Thank you").wait_for()
        if DEFAULT_BROWSER == "chromium":  # which emulates a touch screen
            for button in await phone.get_by_role("button").all():
                assert (await button.bounding_box())["height"] >= 44, await button.inner_text()
        assert await phone.evaluate("document.documentElement.scrollWidth") == 320
        await phone.close()

        await press(chat, "Revoke link")
        await api.expect(chat.locator("#waiting")).to_have_text("1")
        await press(chat, "Close")
        await press(chat, "Examples")
        await chat.get_by_text("Suggested by <b>Zoë").wait_for()
        await press(chat, "Accept")
        await chat.get_by_role("button", name="Contribute 1 example").wait_for()
    assert list(SavedExamples(tmp_path).read().values()) == [new_example(HI, "Ahoy")]
