"""Cross-origin resource sharing (CORS) rules of a bucket."""

import functools
from typing import NamedTuple

from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.rules.values import is_like, malformed, read_xml

_ELEMENTS = ("AllowedOrigin", "AllowedMethod", "AllowedHeader", "ExposeHeader", "MaxAgeSeconds")


class CorsRule(NamedTuple):
    """One CORS rule, as the text of its XML elements."""

    origins: list[str]
    methods: list[str]
    headers: list[str]
    exposed: list[str]
    max_age: list[str]


@functools.lru_cache(maxsize=256)
def read_cors(text: str) -> list[CorsRule]:
    """Parse and validate a CORS configuration, keeping the order of its rules."""
    rules = [
        CorsRule(*([(each.text or "").strip() for each in rule.findall(name)] for name in _ELEMENTS))
        for rule in read_xml(text, "CORSConfiguration").findall("CORSRule")
    ]
    if not rules or not all(rule.origins and rule.methods for rule in rules):
        raise malformed("at least one CORSRule is required, each with AllowedOrigin and AllowedMethod")
    for rule in rules:
        if set(rule.methods) - {"GET", "HEAD", "PUT", "POST", "DELETE"}:
            raise S3Error("InvalidRequest", "AllowedMethod must be GET, HEAD, PUT, POST or DELETE")
        if not all(value.isprintable() for values in rule for value in values):
            raise malformed("a CORS rule contains control characters")
    return rules


def cors_headers(text: str, origin: str, method: str, asked: str) -> dict[str, str]:
    """Return the response headers of the first matching rule, if any. ``asked`` is a comma-separated header list."""
    names = [name.strip().lower() for name in asked.split(",") if name.strip()]
    for rule in read_cors(text):
        if (
            method in rule.methods
            and any(is_like(origin, each) for each in rule.origins)
            and all(any(is_like(name, each.lower()) for each in rule.headers) for name in names)
        ):
            anybody = "*" in rule.origins
            headers = {
                "Access-Control-Allow-Origin": "*" if anybody else origin,
                "Access-Control-Allow-Credentials": "" if anybody else "true",
                "Access-Control-Allow-Methods": ", ".join(rule.methods),
                "Access-Control-Allow-Headers": ", ".join(names),
                "Access-Control-Expose-Headers": ", ".join(rule.exposed),
                "Access-Control-Max-Age": "".join(rule.max_age[:1]),
                "Vary": "Origin, Access-Control-Request-Headers, Access-Control-Request-Method",
            }
            return {name: value for name, value in headers.items() if value}
    return {}
