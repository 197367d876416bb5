"""A page in a real browser that can reach only this machine.

The browser is Chromium, or with P2PNET_TEST_BROWSER=firefox an ordinary Firefox, which Playwright
drives by WebDriver BiDi. Their versions must match: Firefox ESR 153 works with Playwright 1.62, but
lacks a command that 1.66 sends.
"""

from __future__ import annotations

import os
import shutil
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from lazy_imports import lazy_import

axe = lazy_import("axe_playwright_python.sync_playwright")
browsers = lazy_import("playwright.sync_api")

OFFLINE_FLAGS = ("--disable-sync", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
PROGRAMS = {
    "chromium": ("chromium", "chromium-browser", "google-chrome"),
    "firefox": ("firefox-esr", "firefox"),
}
DEFAULT_BROWSER = os.environ.get("P2PNET_TEST_BROWSER", "chromium")
TIMEOUT_MS = 60_000
# Playwright inserts `body {}` for a screenshot, and Firefox reports that the page forbids it.
SCREENSHOT_STYLE = "sha256-YjaKGiklmzC6wjXA513HAMmzus8VE61XCOT+SmwNZWA="


@contextmanager
def launch_options(name: str) -> Iterator[dict[str, Any]]:
    """Yields the arguments of Playwright's `launch`. Skips a test without that browser."""
    programs = os.environ.get(name.upper(), ""), *PROGRAMS[name]
    path = next(filter(None, map(shutil.which, programs)), None)
    if path is None:
        pytest.skip(f"no {name.title()} is on the PATH or named by ${name.upper()}")
    if name == "chromium":
        is_root = os.geteuid() == 0  # Chromium's sandbox does not start as root
        yield {"executable_path": path, "chromium_sandbox": not is_root, "args": OFFLINE_FLAGS}
        return
    with socket.socket() as proxy:  # it never listens, and only loopback bypasses a proxy
        proxy.bind(("127.0.0.1", 0))
        offline = {
            "network.proxy.type": 1,
            "network.proxy.socks": "127.0.0.1",
            "network.proxy.socks_port": proxy.getsockname()[1],
            "network.proxy.socks5_remote_dns": True,
            "network.proxy.failover_direct": False,
            "network.proxy.allow_bypass": False,
            "network.dns.disabled": True,
        }
        try:
            yield {"executable_path": path, "channel": "moz-firefox", "firefox_user_prefs": offline}
        except browsers.Error as error:
            if "new_context" in error.message and "unknown command" in error.message:
                pytest.skip("this Firefox is too old for Playwright: install playwright==1.62.0")
            raise


@contextmanager
def open_page(name: str = DEFAULT_BROWSER) -> Iterator[browsers.Page]:
    """Yields an empty page in "chromium" or "firefox", and asserts that no script failed."""
    with launch_options(name) as options, browsers.sync_playwright() as playwright:
        browser = playwright[name].launch(**options)
        context, errors = browser.new_context(), []
        context.on("weberror", lambda event: errors.append(event.error.stack))
        context.set_default_timeout(TIMEOUT_MS)
        browsers.expect.set_options(timeout=TIMEOUT_MS)
        yield context.new_page()
        browser.close()
    errors = [error for error in errors if SCREENSHOT_STYLE not in (error or "")]
    assert not errors, errors


def check_accessibility(page: browsers.Page) -> None:
    """Asserts that axe finds no serious violation in either colour scheme."""
    for scheme in ("dark", "light"):
        page.emulate_media(color_scheme=scheme)
        found = axe.Axe().run(page).response["violations"]
        assert [each for each in found if each["impact"] in ("serious", "critical")] == [], found
