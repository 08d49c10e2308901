"""Selects the resources that a Describe action asks for: by ID, by filter and by page. No I/O.

A request pays for what it returns. Documents may be in a `LazyMapping`, and a field that is costly may be a function.
Then only the documents up to the end of the page are built, and of the others only the fields that a filter names.
"""

import fnmatch
import itertools
import re
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Final

import msgspec

from plasmacloud.vmc.ec2.errors import Ec2Error, invalid, not_found
from plasmacloud.vmc.ec2.lazy_mapping import candidates_of
from plasmacloud.vmc.ec2.query import Document, Parameters, text_of

_TAG_FILTERS: Final = {"tag-key": "tagSet.key", "tag-value": "tagSet.value"}
_MAX_FILTER_VALUES: Final = 200
_SPECIAL: Final = re.compile(r"[*?\\]")


class Filter(Parameters, frozen=True, kw_only=True):
    """A condition that holds if any of the values matches. ``*`` and ``?`` are wildcards."""

    name: str
    value: tuple[Annotated[str, msgspec.Meta(max_length=512)], ...] = ()


class Listing(Parameters, frozen=True, kw_only=True):
    """The parameters that all Describe actions share."""

    filter: Annotated[tuple[Filter, ...], msgspec.Meta(max_length=50)] = ()
    max_results: Annotated[int, msgspec.Meta(ge=0)] = 0
    next_token: str = ""


def filter_paths(text: str) -> dict[str, str]:
    """Parse words of the form ``FILTER=PATH``. The default path is the filter's name in camel case."""
    words = (word.partition("=") for word in text.split())
    return {name: path or re.sub("-(.)", lambda dash: dash[1].upper(), name) for name, _, path in words}


def select(
    asked: Listing,
    kind: str,
    documents: Mapping[str, Document],
    ids: Sequence[str],
    filters: Mapping[str, str],
    among: Iterable[str] | None = None,
) -> tuple[list[Document], str | None]:
    """Return one page of the matching documents, and the token of the next page. Raises `Ec2Error`.

    ``among``, if it is known, has at least the IDs that the filters can match.
    """

    def following(after: str) -> Iterator[tuple[str, Document]]:
        named = ids or among
        names = sorted(name for name in (candidates_of(documents) if named is None else set(named)) if name > after)
        return ((name, documents[name]) for name in names if name in documents)

    _paths(asked, filters)
    for name in ids:
        if name not in documents:
            raise not_found(kind, name)
    return select_in_order(asked, following, filters)


def select_in_order(
    asked: Listing, following: Callable[[str], Iterable[tuple[str, Document]]], filters: Mapping[str, str]
) -> tuple[list[Document], str | None]:
    """Work like `select`, with a function that yields the IDs and documents after a given ID, in order."""
    paths = _paths(asked, filters)
    tests = [_test(each, paths) for each in asked.filter]
    matching = (it for it in following(_position(asked.next_token)) if all(test(it[1]) for test in tests))
    page = list(itertools.islice(matching, min(asked.max_results, sys.maxsize) or None))
    return [completed(document) for _, document in page], _token(page[-1][0]) if next(matching, None) else None


def exact_values(asked: Listing, name: str) -> Sequence[str] | None:
    """Return the only values that a filter of the request accepts, or None if it has wildcards or is absent."""
    exact = (each.value for each in asked.filter if each.name == name and not _SPECIAL.search("".join(each.value)))
    return next(exact, None)


def completed(document: Document) -> Document:
    """Return a document with all its fields computed."""
    return {field: value() if callable(value) else value for field, value in document.items()}


def _paths(asked: Listing, filters: Mapping[str, str]) -> dict[str, str]:
    """Return the path of each filter that the action has. Raises `Ec2Error` if the request has another."""
    if sum(len(each.value) for each in asked.filter) > _MAX_FILTER_VALUES:
        raise invalid(f"a request can have at most {_MAX_FILTER_VALUES} filter values")
    paths = {**_TAG_FILTERS, **filters}
    for each in asked.filter:
        if each.name not in paths and not each.name.startswith("tag:"):
            raise invalid(
                f"the filter {each.name!r} is not supported; use tag:KEY or one of {', '.join(sorted(paths))}"
            )
    return paths


def _token(last_id: str) -> str:
    """Return a page token. Its checksum tells a wrong token from one whose resource has since been deleted."""
    return f"{last_id}!{zlib.crc32(last_id.encode()):08x}"


def _position(token: str) -> str:
    """Return the ID after which a page begins."""
    if token == _token(last_id := token.rpartition("!")[0]):
        return last_id
    if token:
        raise Ec2Error("InvalidPaginationToken", "NextToken is not a token that an earlier response has returned")
    return ""


def _test(wanted: Filter, paths: Mapping[str, str]) -> Callable[[Document], bool]:
    patterns, path = [_pattern(text) for text in wanted.value], paths.get(wanted.name, "").split(".")

    def holds(document: Document) -> bool:
        if wanted.name.startswith("tag:"):
            tags = completed({"tagSet": document.get("tagSet")})["tagSet"] or ()
            values = [tag["value"] for tag in tags if tag["key"] == wanted.name.removeprefix("tag:")]
        else:
            values = list(_values_at(document, path))
        return any(fnmatch.fnmatchcase(value, pattern) for pattern in patterns for value in values)

    return holds


def _pattern(text: str) -> str:
    """Translate EC2's wildcards, in which a backslash escapes and brackets are ordinary characters, for `fnmatch`."""
    return re.sub(r"\\([*?\\])|(\[)", lambda found: f"[{found[1] or found[2]}]", text)


def _values_at(node: object, path: Sequence[str]) -> Iterator[str]:
    if callable(node):
        yield from _values_at(node(), path)
    elif isinstance(node, list):
        for item in node:
            yield from _values_at(item, path)
    elif isinstance(node, dict):
        yield from _values_at(node.get(path[0]), path[1:])
    elif node is not None:
        yield text_of(node)
