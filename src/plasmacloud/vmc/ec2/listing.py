"""Selects the resources that a Describe action asks for: by ID, by filter and by page. No I/O."""

import fnmatch
import re
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Annotated, Final

import msgspec

from plasmacloud.vmc.ec2.errors import Ec2Error, invalid, not_found
from plasmacloud.vmc.ec2.query import Document, Parameters, text_of

_TAG_FILTERS: Final = {"tag-key": "tagSet.key", "tag-value": "tagSet.value"}
_MAX_FILTER_VALUES: Final = 200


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
    asked: Listing, kind: str, documents: Mapping[str, Document], ids: Sequence[str], filters: Mapping[str, str]
) -> tuple[list[Document], str | None]:
    """Return one page of the matching documents, and the token of the next page. Raises `Ec2Error`."""
    if sum(len(each.value) for each in asked.filter) > _MAX_FILTER_VALUES:
        raise invalid(f"a request can have at most {_MAX_FILTER_VALUES} filter values")
    paths = {**_TAG_FILTERS, **filters}
    for each in asked.filter:
        if each.name not in paths and not each.name.startswith("tag:"):
            raise invalid(
                f"the filter {each.name!r} is not supported; use tag:KEY or one of {', '.join(sorted(paths))}"
            )
    for name in ids:
        if name not in documents:
            raise not_found(kind, name)
    after = _position(asked.next_token)
    names = [
        name
        for name in sorted(set(ids or documents))
        if name > after and all(_matches(documents[name], each, paths) for each in asked.filter)
    ]
    page = names[: asked.max_results or None]
    return [documents[name] for name in page], _token(page[-1]) if len(page) < len(names) else None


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


def _matches(document: Document, wanted: Filter, paths: Mapping[str, str]) -> bool:
    if wanted.name.startswith("tag:"):
        key = wanted.name.removeprefix("tag:")
        values = [tag["value"] for tag in document.get("tagSet") or () if tag["key"] == key]
    else:
        values = list(_values_at(document, paths[wanted.name].split(".")))
    return any(fnmatch.fnmatchcase(value, _pattern(text)) for text in wanted.value for value in values)


def _pattern(text: str) -> str:
    """Translate EC2's wildcards, in which a backslash escapes and brackets are ordinary characters, for `fnmatch`."""
    return re.sub(r"\\([*?\\])|(\[)", lambda found: f"[{found[1] or found[2]}]", text)


def _values_at(node: object, path: Sequence[str]) -> Iterator[str]:
    if isinstance(node, list):
        for item in node:
            yield from _values_at(item, path)
    elif isinstance(node, dict):
        yield from _values_at(node.get(path[0]), path[1:])
    elif node is not None:
        yield text_of(node)
