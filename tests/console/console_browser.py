"""A browser in front of a console that requires sign-in, whichever cluster serves that console."""

import contextlib
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlsplit

from playwright.sync_api import Browser, Page

from support.wait import DEADLINE_S

ADMIN = "ann"
PASSWORD = "seven quiet lanterns drift"
WAIT_MS = 1000 * DEADLINE_S


class ConsoleBrowser:
    """``url`` is the console. ``script_errors`` collects uncaught errors, CSP violations and foreign requests."""

    url: str
    browser: Browser
    script_errors: list[str]

    @contextlib.contextmanager
    def page(self, user: str = "", path: str = "/", *, url: str = "", **options: Any) -> Iterator[Page]:
        """Yield a page in a new browser profile. With ``user``, it is signed in and shows ``path``.

        ``url`` is another address of the console, such as that of a proxy.
        """
        url = url or self.url
        with self.browser.new_context(**{"viewport": {"width": 1280, "height": 900}, **options}) as context:
            context.set_default_timeout(WAIT_MS)
            context.on("weberror", lambda error: self.script_errors.append(str(error.error)))
            context.on("console", lambda message: self._note(message.text))
            context.on("request", lambda request: self._note_request(request.url, url))
            page = context.new_page()
            if user:
                page.goto(url + path)
                page.locator("#sign-in [name=name]").fill(user)
                page.locator("#sign-in [name=password]").fill(PASSWORD)
                page.keyboard.press("Enter")
                page.wait_for_url(url + path)
            yield page

    def sign_in_again(self, page: Page, user: str) -> None:
        """Give a page a new session, so that its access token does not expire during a test."""
        form, headers = {"name": user, "password": PASSWORD}, {"Origin": self.url, "Connection": "close"}
        assert page.request.post(f"{self.url}/session", form=form, headers=headers, max_redirects=0).status == 303

    def _note(self, text: str) -> None:
        if "Content Security Policy" in text:
            self.script_errors.append(text)

    def _note_request(self, requested: str, console: str) -> None:
        own = urlsplit(console)
        if not requested.startswith((f"{own.scheme}://{own.hostname}:", "data:", "blob:")):
            self.script_errors.append(f"request to {requested}")
