"""The chat page, in a real browser."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import pytest
from lazy_imports import lazy_import
from test_openai import ANSWERS, ENDLESS, Swarm, run, server, stub_network

from p2pnet.base import waits
from p2pnet.features.language.api import sse
from p2pnet.v1.common_pb2 import Signed
from p2pnet.v1.records_pb2 import Manifest

api = lazy_import("playwright.async_api")

BROWSERS = ("chromium", "chromium-browser", "google-chrome")
OFFLINE_FLAGS = ("--disable-sync", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")


@asynccontextmanager
async def opened() -> AsyncIterator[tuple[api.Page, Swarm]]:
    browser = next(filter(None, map(shutil.which, BROWSERS)), None)
    if browser is None:
        pytest.skip("no Chromium or Chrome is installed")
    async with server() as (swarm, url), api.async_playwright() as play:
        chromium = await play.chromium.launch(
            executable_path=browser, args=OFFLINE_FLAGS, chromium_sandbox=os.geteuid() != 0
        )
        swarm.script.doubt = -20.0  # the page does not sample greedily
        page = await chromium.new_page()
        await page.goto(url)
        yield page, swarm
        await chromium.close()


async def send_message(page: api.Page, text: str) -> None:
    await page.get_by_placeholder("Say something").fill(text)
    await page.get_by_role("button", name="Send").click()


def test_an_imported_model_is_listed_before_adapters_and_unsigned_releases() -> None:
    async def use() -> None:
        async with server() as (swarm, url), aiohttp.ClientSession() as http:
            writer = swarm._networks["lm"].writer
            pinned = Signed(payload=Manifest(nonce=bytes(64)).SerializeToString())
            swarm._networks = {
                "docs": stub_network(writer, trainable=True),
                "docs-60": stub_network(writer, manifest=pinned),
                **swarm._networks,
            }
            listed = await (await http.get(f"{url}/v1/models")).json()
            assert [row["id"] for row in listed["data"]] == ["lm", "docs", "docs-60"]

    run(use())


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

    run(use())


@pytest.mark.more
def test_a_prompt_leaves_the_machine_only_after_the_page_has_said_so() -> None:
    readers = {"local": True, "text": "It runs here."}
    stayed_here: list[bool] = []

    async def complete(route: api.Route) -> None:
        stayed_here.append("x-local-only" in route.request.headers)
        await route.fulfill(body='data: {"choices": [{"delta": {"content": "Yes"}}]}\n\n')

    async def use() -> None:
        async with opened() as (page, _):
            await page.route("**/readers?*", lambda route: route.fulfill(json=readers))
            await page.route("**/chat/completions", complete)
            await page.reload()
            await page.get_by_text("It runs here.").wait_for()
            replies = page.locator(".assistant", has_text="Yes")
            await send_message(page, "Hi")
            await replies.wait_for()
            readers.update(local=False, text="The attic sees it.")
            await send_message(page, "Secret")
            await page.get_by_text("Not sent. The attic sees it.").wait_for()
            assert stayed_here == [True]
            await page.get_by_role("button", name="Send").click()
            await replies.nth(1).wait_for()
            assert stayed_here == [True, False]
            await page.get_by_label("Only on this machine").check()
            async with page.expect_request(lambda sent: "x-local-only" in sent.headers):
                await page.reload()
            assert await page.get_by_label("Only on this machine").is_checked()
            await page.unroute_all(behavior="ignoreErrors")

    run(use())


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

    run(use())


@pytest.mark.more
def test_new_chat_starts_without_history() -> None:
    async def use() -> None:
        async with opened() as (page, swarm):
            swarm.script.stuck = ENDLESS[:20]  # the reply never finishes
            await send_message(page, "Sing")
            lines = page.locator("#talk p")
            await api.expect(lines.nth(1)).to_contain_text("nana")
            await page.get_by_role("button", name="New chat").click()
            await api.expect(lines).to_have_count(0)
            asked: list[str] = []
            page.on("request", lambda request: asked.append(request.post_data or ""))
            await send_message(page, "Hi")
            await api.expect(lines.nth(1)).to_have_text(ANSWERS["Hi"])
            assert "na" not in asked[-1].split('"messages"')[1]

    run(use())


@pytest.mark.more
def test_reasoning_code_and_bold_text_are_formatted() -> None:
    text = "<think>\nHm.\n</think>\n\nUse **two** `x`:\n```python\nx = 2 * '<b>'\n```\nIt is 2 ** 3"

    async def use() -> None:
        async with opened() as (page, _):
            request_body = {"model": "lm", "messages": [{"role": "assistant", "content": text}]}
            await page.evaluate("it => localStorage.setItem('talk', it)", json.dumps(request_body))
            await page.reload()
            await api.expect(page.locator("#talk em")).to_have_text("Hm.")
            await api.expect(page.locator("#talk p")).not_to_contain_text("think")
            await api.expect(page.locator("#talk pre")).to_have_text("x = 2 * '<b>'")
            await api.expect(page.locator("#talk code")).to_have_text("x")
            await api.expect(page.locator("#talk b")).to_have_text("two")
            await api.expect(page.locator("#talk")).to_contain_text("It is 2 ** 3")

    run(use())


@pytest.mark.more
def test_unanswered_message_can_be_resent() -> None:
    async def use() -> None:
        async with opened() as (page, swarm):
            swarm.script.stuck = "Sing"
            await send_message(page, "Sing")
            await page.get_by_role("button", name="Stop").click()
            await api.expect(page.locator("#talk p")).to_have_count(0)
            await api.expect(page.get_by_placeholder("Say something")).to_have_value("Sing")

    run(use())


@pytest.mark.more
def test_long_conversation_is_truncated_with_a_note_and_keeps_its_system_prompt() -> None:
    async def use() -> None:
        async with opened() as (page, _):
            await page.get_by_text("System prompt").click()
            await page.get_by_label("System prompt").fill("Greet.")
            sent: list[Any] = []
            page.on("request", lambda request: sent.append(request.post_data_json))
            for number in range(12):
                await send_message(page, "Hi")
                await api.expect(page.locator(".assistant").nth(number)).to_have_text(ANSWERS["Hi"])
            await api.expect(page.locator(".note").first).to_contain_text("are no longer sent")
            await api.expect(page.locator(".error")).to_have_count(0)
            assert len(sent[-1]["messages"]) < 24
            assert [turn["content"] for turn in sent[-1]["messages"][:2]] == ["Greet.", "Hi"]

    run(use())


@pytest.mark.more
def test_page_ignores_keep_alives(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sse, "KEEP_ALIVE_S", 0.0001)

    async def use() -> None:
        async with opened() as (page, _):
            await send_message(page, "Sing")
            await api.expect(page.locator("#talk p")).to_have_text(["Sing", ENDLESS])

    run(use())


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

    run(use())
