"""The browser for the tests of pages."""

import pytest

from tests.support.tools import require_tool

MARKUP = "<img src=x onerror=alert(1)>"
BROWSER_FLAGS = [
    "--disable-gpu",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]


def collect_complaints(page, complaints):
    """An open dialog asks about a client that may just have left, so the status 404 is no complaint."""
    page.on("console", lambda message: "status of 404" in message.text or complaints.append(message))
    for event in ("pageerror", "dialog"):
        page.on(event, lambda complaint: complaints.append(complaint))


@pytest.fixture(scope="module")
def browser():
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=30_000)
    program = require_tool("chromium", "chromium-browser", "google-chrome")
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=program, args=BROWSER_FLAGS)
