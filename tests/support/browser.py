"""A page in a real Chromium that can reach only this machine."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from lazy_imports import lazy_import

axe = lazy_import("axe_playwright_python.sync_playwright")
browsers = lazy_import("playwright.sync_api")

OFFLINE_FLAGS = ("--disable-sync", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
BROWSERS = ("chromium", "chromium-browser", "google-chrome")
TIMEOUT_MS = 60_000


@contextmanager
def open_page() -> Iterator[browsers.Page]:
    """Yields an empty page, and asserts that no script failed. Skips a test without Chromium."""
    path = next(filter(None, map(shutil.which, (os.environ.get("CHROMIUM", ""), *BROWSERS))), None)
    if path is None:
        pytest.skip("no Chromium is on the PATH or named by $CHROMIUM")
    with browsers.sync_playwright() as playwright:
        is_root = os.geteuid() == 0  # Chromium's sandbox does not start as root
        browser = playwright.chromium.launch(
            executable_path=path, chromium_sandbox=not is_root, args=OFFLINE_FLAGS
        )
        context, errors = browser.new_context(), []
        context.on("weberror", lambda event: errors.append(event.error.stack))
        context.set_default_timeout(TIMEOUT_MS)
        browsers.expect.set_options(timeout=TIMEOUT_MS)
        yield context.new_page()
        browser.close()
    assert not errors, errors


def check_accessibility(page: browsers.Page) -> None:
    """Asserts that axe finds no serious violation in either colour scheme."""
    for scheme in ("dark", "light"):
        page.emulate_media(color_scheme=scheme)
        found = axe.Axe().run(page).response["violations"]
        assert [each for each in found if each["impact"] in ("serious", "critical")] == [], found
