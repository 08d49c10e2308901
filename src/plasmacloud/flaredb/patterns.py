"""Regular expressions, which are limited by their compiled size: ten characters can compile to megabytes."""

import functools
from typing import Any, Final

import re2

from plasmacloud.flaredb.errors import BadData
from plasmacloud.flaredb.labels import LabelMatcher

_MAX_INSTRUCTIONS: Final = 1_000_000
_cached_sizes: Final[list[int]] = []


@functools.cache
def compile_regex(pattern: str, *, dot_all: bool = True) -> Any:
    """Compile an RE2 pattern that matches UTF-8 bytes. An invalid pattern raises `BadData`."""
    if len(_cached_sizes) >= 256 or sum(_cached_sizes) > _MAX_INSTRUCTIONS:
        for clear in (_cached_sizes.clear, compile_regex.cache_clear, re2.purge):
            clear()
    options = re2.Options()
    options.log_errors, options.dot_nl = False, dot_all
    try:
        _cached_sizes.append((compiled := re2.compile(pattern.encode(), options)).programsize)
    except re2.error as error:
        why = error.args[0].decode(errors="replace") if isinstance(error.args[0], bytes) else error
        raise BadData(f"invalid regular expression {pattern[:200]!r}: {why}") from None
    return compiled


class PatternBudget:
    """The limit on all regular expressions of one request."""

    _left = _MAX_INSTRUCTIONS

    def checked(self, matchers: list[LabelMatcher]) -> list[LabelMatcher]:
        """Validate the matchers' regular expressions, so that errors surface before any region is queried."""
        for each in matchers:
            self._left -= compile_regex(each.value).programsize if "~" in each.op else 0
            if self._left < 0:
                raise BadData("the regular expressions are too large: use fewer or shorter repetitions")
        return matchers
