"""The chat page, in a real browser, each of whose steps has its own deadline."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import aiohttp
import pytest
from api_server import ANSWERS, ENDLESS, server, stub_network
from chat_page import api, opened, send_message

from p2pnet.base import waits
from p2pnet.http_api import sse
from p2pnet.v1.common_pb2 import Signed
from p2pnet.v1.records_pb2 import Manifest


def test_an_imported_model_is_listed_before_adapters_and_unsigned_releases() -> None:
    async def use() -> None:
        async with server() as (swarm, url), aiohttp.ClientSession() as http:
            writer = swarm._networks["lm"].writer
            pinned = Signed(payload=Manifest(pin={"model_digest": "0" * 64}).SerializeToString())
            swarm._networks = {
                "docs": stub_network(writer, trainable=True),
                "docs-60": stub_network(writer, manifest=pinned),
                **swarm._networks,
            }
            listed = await (await http.get(f"{url}/v1/models")).json()
            assert [row["id"] for row in listed["data"]] == ["lm", "docs", "docs-60"]
            assert [row["kind"] for row in listed["data"]] == ["imported", "trainable", "snapshot"]

    asyncio.run(use())


@pytest.mark.more
def test_a_page_that_waits_says_for_what(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waits, "REPORT_AFTER_S", 0.1)

    async def use() -> None:
        async with opened() as (page, swarm):
            await api.expect(page.get_by_label("model")).to_have_value("lm")
            writer, loaded = swarm._networks["lm"].writer, asyncio.Event()

            async def slow_writer() -> Any:
                with waits.waiting("this machine to load lm"):
                    await loaded.wait()
                return await writer()

            swarm._networks["lm"].writer = slow_writer
            await send_message(page, "Hi")
            await page.locator("[data-waiting^='Waiting for this machine to load lm']").wait_for()
            loaded.set()
            await api.expect(page.locator(".assistant")).to_have_text(ANSWERS["Hi"])
            await api.expect(page.locator("[data-waiting]")).to_have_count(0)

    asyncio.run(use())


@pytest.mark.more
def test_the_page_shows_the_download_that_decides_who_reads_prompts() -> None:
    async def use() -> None:
        async with opened() as (page, _):
            held: asyncio.Queue[api.Route] = asyncio.Queue()
            report = {"waiting": "loading lm onto this machine: 3 of 9 MiB"}
            await api.expect(page.get_by_label("model")).to_have_value("lm")
            await page.route("**/readers?*", lambda route: held.put(route))
            await page.route("**/waits/*", lambda route: route.fulfill(json=report))
            await page.reload()
            await page.locator("#who-reads[data-waiting*='3 of 9 MiB']").wait_for()
            await page.get_by_text("No prompt leaves this machine").wait_for()
            await (await held.get()).fulfill(json={"local": True, "text": "It runs here."})
            await api.expect(page.locator("#who-reads")).to_have_text("It runs here.")
            await api.expect(page.locator("[data-waiting]")).to_have_count(0)
            await page.unroute_all(behavior="ignoreErrors")

    asyncio.run(use())


@pytest.mark.more
def test_a_stalled_reply_says_that_the_node_does_not_answer() -> None:
    async def use() -> None:
        async with opened() as (page, swarm):
            await page.clock.install()
            await page.reload()  # the fake clock cannot clear a timer that began before it
            await page.route("**/waits/*", lambda route: route.abort())
            swarm.script.stuck = ENDLESS[:20]
            await send_message(page, "Sing")
            await api.expect(page.locator(".assistant")).to_contain_text("nana")
            await page.clock.run_for(30_000)
            await page.locator("[data-waiting^='The node does not answer']").wait_for()
            await page.get_by_role("button", name="Stop").click()
            await api.expect(page.locator("[data-waiting]")).to_have_count(0)
            await page.unroute_all(behavior="ignoreErrors")

    asyncio.run(use())


@pytest.mark.more
def test_the_checkbox_shows_and_changes_the_nodes_choice() -> None:
    readers = {"local": True, "only_local": True, "text": "It runs here."}
    chosen: list[bool] = []

    async def choose(route: api.Route) -> None:
        readers.update(route.request.post_data_json)
        chosen.append(readers["only_local"])
        await route.fulfill(json={})

    async def use() -> None:
        async with opened() as (page, _):
            await page.route("**/readers?*", lambda route: route.fulfill(json=readers))
            await page.route("**/readers", choose)
            await page.reload()
            box = page.get_by_label("Only on this machine")
            await api.expect(box).to_be_checked()
            async with page.expect_response("**/readers?*"):
                await box.uncheck()
            assert chosen == [False]
            readers["only_local"] = True  # in another tab
            await page.evaluate("window.dispatchEvent(new Event('focus'))")
            await api.expect(box).to_be_checked()

            readers["only_local"] = False
            await page.evaluate("localStorage.setItem('local', '1')")  # as 0.6.0 stored it
            await page.reload()
            await api.expect(box).to_be_checked()
            assert chosen == [False, True]
            assert not await page.evaluate("localStorage.getItem('local')")
            await page.unroute_all(behavior="ignoreErrors")

    asyncio.run(use())


@pytest.mark.more
def test_a_new_release_is_announced_only_when_it_answers() -> None:
    community: dict[str, Any] = {"name": "lm", "release": "first"}
    readers: dict[str, Any] = {"local": True, "text": "It runs here.", "awaited": None}
    reply = 'data: {"choices": [{"delta": {"content": "Yes"}}]}\n\n'

    async def use() -> None:
        async with opened() as (page, _):
            await page.clock.install()
            await page.route("**/readers?*", lambda route: route.fulfill(json=readers))
            await page.route("**/community", lambda route: route.fulfill(json=community))
            await page.route("**/chat/completions", lambda route: route.fulfill(body=reply))
            await page.reload()
            await page.get_by_text("It runs here.").wait_for()
            preparing = page.get_by_text("still preparing the new release, week2-60")
            switched = page.locator("#talk").get_by_text("has switched to another release")

            async def ask(count: int) -> None:
                await send_message(page, "Hi")
                await api.expect(page.locator(".assistant", has_text="Yes")).to_have_count(count)
                await page.get_by_role("button", name="Send").wait_for()

            await ask(1)
            community["release"], readers["awaited"] = "second", "week2-60"
            await ask(2)
            await api.expect(preparing).to_be_visible()
            await api.expect(switched).to_have_count(0)
            readers["awaited"] = None
            await page.clock.run_for(10_000)
            await api.expect(preparing).to_have_count(0)
            await ask(3)
            await api.expect(switched).to_have_count(1)
            await page.unroute_all(behavior="ignoreErrors")

    asyncio.run(use())


@pytest.mark.more
def test_only_its_own_site_can_frame_the_owners_buttons() -> None:
    async def use() -> None:
        async with opened() as (page, _), server() as (_, other_site):
            own_site = page.url.removesuffix("/")
            for site, is_owner in ((own_site, True), (other_site, False)):
                await page.goto(f"{site}/health")
                await page.set_content(f'<iframe src="{own_site}/#owner=secret"></iframe>')
                chat = page.frame_locator("iframe")
                await api.expect(chat.get_by_label("model")).to_have_value("lm")
                assert await chat.get_by_role("button", name="Examples").is_visible() == is_owner

    asyncio.run(use())


@pytest.mark.more
def test_new_chat_starts_without_history_and_keeps_an_unfinished_reply() -> None:
    async def use() -> None:
        async with opened() as (page, swarm):
            swarm.script.stuck = ENDLESS[:20]  # the reply never finishes
            await send_message(page, "Sing")
            lines = page.locator("#talk p")
            await api.expect(lines.nth(1)).to_contain_text("nana")
            await page.get_by_role("button", name="New chat").click()
            await api.expect(lines).to_have_count(0)
            async with page.expect_request("**/chat/completions") as request:
                await send_message(page, "Hi")
            await api.expect(lines.nth(1)).to_have_text(ANSWERS["Hi"])
            assert len((await request.value).post_data_json["messages"]) == 1
            await page.get_by_role("button", name="Sing").click()
            await api.expect(lines.nth(1)).to_contain_text("nana")
            await page.get_by_role("button", name="Stop").click()  # it has gone on meanwhile
            await page.get_by_text("This reply was cut off.").wait_for()

    asyncio.run(use())


@pytest.mark.more
def test_the_conversation_of_an_earlier_version_is_kept_and_formatted() -> None:
    text = "<think>\nHm.\n</think>\n\nUse **two** `x`:\n```python\nx = 2 * '<b>'\n```\nIt is 2 ** 3"

    async def use() -> None:
        async with opened() as (page, _):
            request_body = {"model": "lm", "messages": [{"role": "assistant", "content": text}]}
            await page.evaluate("it => localStorage.setItem('talk', it)", json.dumps(request_body))
            await page.reload()
            await api.expect(page.locator("#talk em")).to_have_text("Hm.")
            await api.expect(page.locator("#talk")).not_to_contain_text("think")
            await api.expect(page.locator("#talk pre")).to_have_text("x = 2 * '<b>'")
            await api.expect(page.locator("#talk p code")).to_have_text("x")
            await api.expect(page.locator("#talk strong")).to_have_text("two")
            await api.expect(page.locator("#talk")).to_contain_text("It is 2 ** 3")
            await page.reload()
            await api.expect(page.locator("#conversations li")).to_have_count(1)
            await page.evaluate("delete Navigator.prototype.clipboard")  # as without HTTPS
            await page.get_by_role("button", name="Copy code").click()
            await page.get_by_label("Message").press("ControlOrMeta+v")
            await api.expect(page.get_by_label("Message")).to_have_value("x = 2 * '<b>'")

    asyncio.run(use())


@pytest.mark.more
def test_unanswered_message_can_be_resent() -> None:
    async def use() -> None:
        async with opened() as (page, swarm):
            swarm.script.stuck = "Sing"
            await send_message(page, "Sing")
            await page.get_by_role("button", name="Stop").click()
            await api.expect(page.locator("#talk p")).to_have_count(0)
            await api.expect(page.get_by_placeholder("Say something")).to_have_value("Sing")

    asyncio.run(use())


@pytest.mark.more
def test_long_conversation_is_truncated_with_a_note_and_keeps_its_system_prompt() -> None:
    async def use() -> None:
        async with opened() as (page, _):
            await page.get_by_text("System prompt").click()
            await page.get_by_label("System prompt").fill("Greet.")
            for number in range(12):
                async with page.expect_request("**/chat/completions") as request:
                    await send_message(page, "Hi")
                await page.locator(".feedback").nth(number).wait_for()
            await api.expect(page.locator("#talk .error")).to_have_count(0)
            sent = (await request.value).post_data_json["messages"]
            assert len(sent) < 24
            assert [turn["content"] for turn in sent[:2]] == ["Greet.", "Hi"]
            await page.reload()
            await api.expect(page.locator(".assistant")).to_have_text([ANSWERS["Hi"]] * 12)
            await api.expect(page.locator(".note")).to_contain_text("are no longer sent")

    asyncio.run(use())


@pytest.mark.more
def test_page_ignores_keep_alives(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sse, "KEEP_ALIVE_S", 0.0001)

    async def use() -> None:
        async with opened() as (page, _):
            await send_message(page, "Sing")
            await api.expect(page.locator("#talk p")).to_have_text(["Sing", ENDLESS])

    asyncio.run(use())


@pytest.mark.more
def test_a_browser_lets_only_an_allowed_origin_call_the_api() -> None:
    call = """async url => {
      const headers = {"Authorization": "Bearer secret", "Content-Type": "application/json"};
      const body = JSON.stringify({model: "lm", prompt: "Once upon", temperature: 0});
      const reply = await fetch(url, {method: "POST", headers, body}).catch(() => null);
      return reply && (await reply.json()).choices[0].text;
    }"""

    async def use() -> None:
        async with opened() as (page, _):
            origin = page.url.removesuffix("/")
            await page.goto(f"{origin}/health")  # the chat page may call only its own server
            for origins, expected in (([origin], ANSWERS["Once upon"]), ([], None)):
                async with server("secret", origins) as (_, url):
                    assert await page.evaluate(call, f"{url}/v1/completions") == expected

    asyncio.run(use())


@pytest.mark.more
def test_the_page_asks_for_the_api_key() -> None:
    async def use() -> None:
        async with opened() as (page, _), server("secret") as (swarm, url):
            swarm.script.doubt = -20.0
            await page.goto(url)
            await page.get_by_label("API key").fill("secret")
            await page.keyboard.press("Tab")
            await api.expect(page.get_by_label("model")).to_have_value("lm")
            await send_message(page, "Hi")
            await api.expect(page.locator(".assistant p")).to_have_text(ANSWERS["Hi"])

    asyncio.run(use())


async def tab_to(page: api.Page, target: api.Locator, key: str = "Shift+Tab") -> None:
    for _ in range(30):
        if await target.evaluate("node => node == document.activeElement"):
            return
        await page.keyboard.press(key)
    pytest.fail(f"the keyboard does not reach {target}")


@pytest.mark.more
def test_conversations_are_edited_renamed_and_deleted_by_keyboard_at_a_phones_width() -> None:
    async def use() -> None:
        async with opened() as (page, _):
            message, titles = page.get_by_label("Message"), page.locator("#conversations .title")

            async def press(name: str, key: str = "Shift+Tab") -> None:
                await tab_to(page, page.get_by_role("button", name=name, exact=True).first, key)
                await page.keyboard.press("Enter")

            async def enter(text: str) -> None:
                await page.keyboard.press("ControlOrMeta+a")
                await page.keyboard.type(text)
                await page.keyboard.press("Enter")

            async def shows(*questions: str) -> None:
                await api.expect(page.locator(".user")).to_have_text(list(questions))
                await api.expect(page.locator(".feedback")).to_have_count(len(questions))

            await page.set_viewport_size({"width": 320, "height": 640})
            await api.expect(message).to_be_focused()
            await page.keyboard.type("に")
            for composing in ({"isComposing": True}, {"keyCode": 229}):  # the latter is Safari's
                await message.dispatch_event("keydown", {"key": "Enter", **composing})
                assert await message.input_value() == "に"
            await enter("Hi")
            await shows("Hi")
            async with page.expect_request("**/chat/completions"):
                await press("Retry")
            await shows("Hi")
            await enter("Hi")
            await shows("Hi", "Hi")
            await press("Edit question")
            await enter("Once upon")
            await shows("Once upon")
            await api.expect(titles).to_have_text(["Branch: Once upon", "Hi"])

            other_tab = await page.context.new_page()
            await other_tab.goto(page.url)
            await page.bring_to_front()
            await press("Chats")
            await press("Rename chat", "Tab")
            await enter("Tales")
            await api.expect(other_tab.locator(".title")).to_have_text(["Tales", "Hi"])
            await press("Delete chat", "Tab")
            await press("Delete")
            await press("Hi")
            await api.expect(message).to_be_focused()
            await page.reload()
            await api.expect(titles).to_have_text(["Hi"])
            await shows("Hi", "Hi")

            await page.evaluate("() => { Storage.prototype.setItem = () => { throw Error(); }; }")
            await send_message(page, "Hi")
            await page.get_by_text("storage is full").wait_for()

    asyncio.run(use())
