"""The console's handling of forwarded headers, sub-paths and other applications' cookies."""

from typing import Any

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.markup import el
from plasmacloud.common.http_api.cross_origin import PROXIED
from plasmacloud.console.server.browser_sessions import cookies_of
from plasmacloud.console.server.reverse_proxy import as_sent_by_browser, make_proxy_settings, public_url_of, with_base

FORWARDED = {
    "x-forwarded-host": "cloud.example",
    "x-forwarded-proto": "https",
    "x-forwarded-for": "1.1.1.1, 192.0.2.7, 10.0.0.6",
}


def seen(peer: str, headers: dict[str, str], public_url: str = "", path: str = "/vms") -> dict[str, Any]:
    sent = [(name.encode(), value.encode()) for name, value in ({"host": "10.0.0.1:7360"} | headers).items()]
    scope = {"client": (peer, 1), "scheme": "http", "path": path, "headers": sent}
    return as_sent_by_browser(scope, make_proxy_settings("10.0.0.4/30", public_url))


def test_forwarded_headers_are_accepted_only_from_a_trusted_proxy() -> None:
    found = seen("10.0.0.5", FORWARDED)
    assert (public_url_of(found, "/"), found["client"][0], PROXIED in found) == (
        "https://cloud.example/",
        "192.0.2.7",
        True,
    )
    found = seen("10.0.0.9", FORWARDED)
    assert (public_url_of(found, "/"), found["client"][0], PROXIED in found) == (
        "http://10.0.0.1:7360/",
        "10.0.0.9",
        False,
    )


def test_the_public_url_replaces_what_a_proxy_omits() -> None:
    found = seen("::ffff:10.0.0.5", {"origin": "https://cloud.example"}, "https://Cloud.example:443/plasma/")
    assert public_url_of(found, "/login") == "https://cloud.example/plasma/login"


@pytest.mark.parametrize(("path", "inside"), [("/p/vms", "/vms"), ("/vms", "/vms"), ("/p", "/"), ("/pools", "/pools")])
def test_the_sub_path_is_removed_if_it_is_there(path: str, inside: str) -> None:
    assert seen("10.0.0.5", {}, "https://cloud.example/p", path)["path"] == inside


@pytest.mark.parametrize(
    "url", ["cloud.example", "ftp://a", 'https://a/"x', "https://a/../b", "https://u@a", "https://[", "https://a?b"]
)
def test_invalid_public_urls_are_refused(url: str) -> None:
    with pytest.raises(ConfigError, match="--public-url"):
        make_proxy_settings(public_url=url)


def test_the_base_path_is_added_to_local_links_but_not_to_text() -> None:
    def page(base: str) -> bytes:
        return el(
            "p", el("a", ' href="/x"', href=f"{base}/vms"), el("a", href="//other"), el("a", href="#main")
        ).encode()

    assert with_base(page(""), "/p") == page("/p")


@pytest.mark.parametrize("other", ['prefs={"theme":"dark"}', "seen=Sat Dec 26", "flag", "=", "a[b]=é"])
def test_cookies_of_other_applications_are_harmless(other: str) -> None:
    header = f"{other}; plasma-access=ours; plasma-access=of-a-shorter-path".encode()
    assert cookies_of([(b"cookie", header)])["plasma-access"] == "ours"
