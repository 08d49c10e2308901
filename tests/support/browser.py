"""The system's Chromium, driven by Playwright.

While a browser is open, Playwright's event loop occupies the thread, so `asyncio.run` needs another one.
`support.cli` takes care of that for commands.
"""

import shutil
from contextlib import contextmanager

import pytest

from support.wait import DEADLINE_S, wait_until

_PROGRAMS = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
_LOOPBACK_ONLY = ["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*"]
_FLAGS = [
    *_LOOPBACK_ONLY,
    "--disable-gpu",  # An emulated GPU costs more CPU time than drawing without one.
    "--js-flags=--no-turbofan --no-maglev",  # The pages close before optimised code pays for its compilation.
]


def find_chromium():
    """Return the browser's path, or None. The headless shell is preferred, because it starts no user interface."""
    return next(filter(None, map(shutil.which, _PROGRAMS)), None)


needs_chromium = pytest.mark.skipif(find_chromium() is None, reason="Chromium is not installed (Debian: chromium)")


@contextmanager
def chromium():
    """Yield a Playwright `Browser` that can reach only files and loopback addresses."""
    from playwright.sync_api import sync_playwright

    with sync_playwright() as driver, driver.chromium.launch(executable_path=find_chromium(), args=_FLAGS) as browser:
        yield browser


@contextmanager
def new_page(browser, width=1440, **options):
    """Yield a `Page` with its own cookies. ``options`` are those of `Browser.new_context`."""
    with browser.new_context(viewport={"width": width, "height": 900}, **options) as context:
        context.set_default_timeout(DEADLINE_S * 1000)
        yield context.new_page()


def click(locator):
    """Click an element that a live update may replace or move, once it is visible, enabled and not covered.

    A mouse click is lost if the update comes between press and release, so this one is a single event.
    """
    locator.click(trial=True)
    locator.dispatch_event("click")


def observe(page):
    """Return two lists that grow from now on: the requested URLs, and the page's errors and warnings."""
    urls, errors = [], []
    page.on("request", lambda request: urls.append(request.url))
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("console", lambda message: message.type in ("error", "warning", "assert") and errors.append(message.text))
    return urls, errors


def wait_in_page(page, expression):
    """Return the value of a JavaScript expression once it is true in a loaded page, even after a navigation.

    Playwright's ``wait_for_function`` uses ``eval``, which our content security policies forbid.
    """
    from playwright.sync_api import Error

    loaded = f"document.readyState === 'complete' && ({expression})"
    return wait_until(
        lambda: page.evaluate(loaded), expression, tolerate=Error, explain=lambda: page.inner_text("body")
    )
