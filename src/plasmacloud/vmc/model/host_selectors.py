"""Host tags, and the selectors with which a VM requires or prefers hosts: ``HOST``, ``zone:ZONE`` or ``tag:TAG``."""

from collections.abc import Collection, Iterable, Mapping
from typing import Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client.types import KeyValue
from plasmacloud.vmc.model.records import PREFIX

HOST_TAGS: Final = PREFIX + "host-tags/"
"""The prefix of `HostTags` records, which administrators write."""
_MAX_SELECTORS: Final = 64
_MAX_CHARS: Final = 255


class HostTags(msgspec.Struct, frozen=True):
    """The tags of one host."""

    tags: tuple[str, ...] = ()


def tags_in(view: Mapping[str, KeyValue], host: str) -> tuple[str, ...]:
    """Return a host's tags. An undecodable record counts as none, so it satisfies no requirement."""
    record = decode_or_none(view.get(HOST_TAGS + host), HostTags)
    return record.tags if record else ()


def selects(selectors: Collection[str], host: str, zone: str, tags: Iterable[str]) -> bool:
    """Return whether any selector matches a host. An empty list matches all hosts."""
    if not selectors or host in selectors:
        return True
    return f"zone:{zone}" in selectors or any(f"tag:{tag}" in selectors for tag in tags)


def check_selectors(selectors: Iterable[str]) -> tuple[str, ...]:
    """Return the selectors without duplicates. Raises `ConfigError`."""
    unique = tuple(dict.fromkeys(selectors))
    for selector in unique:
        if selector in ("", "zone:", "tag:") or len(selector) > _MAX_CHARS or not selector.isprintable():
            raise ConfigError(f"{selector!r} does not select hosts", hint="write HOST, zone:ZONE or tag:TAG")
    if len(unique) > _MAX_SELECTORS:
        raise ConfigError(f"a list of hosts can have at most {_MAX_SELECTORS} entries", hint="select them by a tag")
    return unique
