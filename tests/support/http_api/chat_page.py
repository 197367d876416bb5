"""Opens the chat page in a browser, and sends messages."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from api_server import Swarm, server
from browser import DEFAULT_BROWSER, TIMEOUT_MS, launch_options
from lazy_imports import lazy_import

api = lazy_import("playwright.async_api")


@asynccontextmanager
async def opened() -> AsyncIterator[tuple[api.Page, Swarm]]:
    with launch_options(DEFAULT_BROWSER) as options:
        async with server() as (swarm, url), api.async_playwright() as play:
            browser = await play[DEFAULT_BROWSER].launch(**options)
            swarm.script.doubt = -20.0  # the page does not sample greedily
            context, errors = await browser.new_context(), []
            context.on("weberror", lambda event: errors.append(event.error.stack))
            context.set_default_timeout(TIMEOUT_MS)
            api.expect.set_options(timeout=TIMEOUT_MS)
            page = await context.new_page()
            await page.goto(url)
            yield page, swarm
            await browser.close()
    assert not errors, errors


async def send_message(page: api.Page, text: str) -> None:
    await page.get_by_placeholder("Say something").fill(text)
    await page.get_by_role("button", name="Send").click()
