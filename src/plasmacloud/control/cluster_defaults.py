"""The defaults with which a cluster creates VMs and images. An upgrade keeps them, and only an operator changes them.

Releases before 0.7.0 stored no such record, so it is derived from their traces: the stored level, and the records of
the hosts. An upgrade overwrites both, so `keep_defaults` runs before a host registers and before the level rises.
`operations.defaults` lists these defaults together with the others that a release has changed.
"""

from typing import Final

import msgspec

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Client, Txn, missing, mod_revision, put
from plasmacloud.control.level_census import HOSTS, LEVEL_KEY, PREFIX, View, fields_of, read_view, stated_level
from plasmacloud.control.permissions import unless_denied
from plasmacloud.control.record_rewrite import rewrite

DEFAULTS_KEY: Final = PREFIX + "defaults"


class ClusterDefaults(msgspec.Struct, frozen=True, kw_only=True):
    """A field that a later release adds needs a default that describes the behaviour before that release."""

    hardware: int
    """The hardware version of a new VM, unless a host supports only a lower one."""
    image_cloud_init: bool
    """Whether the VMs of a new image get a cloud-init disk even without cloud-init settings."""


RECOMMENDED: Final = ClusterDefaults(hardware=5, image_cloud_init=True)
_AT_LEVEL_6: Final = ClusterDefaults(hardware=5, image_cloud_init=True)
_BELOW_LEVEL_6: Final = ClusterDefaults(hardware=4, image_cloud_init=True)
"""What release 0.6.0 chose before its level had risen, or if its store user could not read the level."""


def defaults_in(view: View) -> ClusterDefaults:
    """Return the defaults in a view of `PREFIX` and `HOSTS`."""
    if (stored := _stored(view)) is not None:
        return stored
    level = int(view[LEVEL_KEY].value) if LEVEL_KEY in view and view[LEVEL_KEY].value.isdigit() else None
    old_hosts = [kv for key, kv in view.items() if key.startswith(HOSTS) and stated_level(kv) <= 6]
    if level is None and not old_hosts:
        return RECOMMENDED
    if level is not None and level >= 6:
        return _AT_LEVEL_6
    newest = max((fields_of(kv).get("hardware", 1) for kv in old_hosts), default=_BELOW_LEVEL_6.hardware)
    has_run_0_6 = any(stated_level(kv) >= 6 for kv in old_hosts)
    return ClusterDefaults(hardware=min(newest, _BELOW_LEVEL_6.hardware), image_cloud_init=has_run_0_6)


async def read_defaults(client: Client) -> ClusterDefaults:
    """Return the defaults in force. Raises `ClientError`."""
    defaults = _BELOW_LEVEL_6
    with unless_denied():
        defaults = defaults_in(await _read(client))
    return defaults  # noqa: RET504 - the block may be skipped


async def keep_defaults(client: Client) -> None:
    """Store the defaults in force, unless they are stored or the store user may not. Raises `ClientError`."""
    with unless_denied():
        if DEFAULTS_KEY not in (view := await _read(client)):
            record = msgspec.json.encode(defaults_in(view))
            await client.txn(Txn().when(missing(DEFAULTS_KEY)).then(put(DEFAULTS_KEY, record)))


def changing_defaults(view: View, **changes: object) -> Txn:
    """Return a transaction that changes some fields, and fails if the record has changed since the view."""
    stored = view.get(DEFAULTS_KEY)
    record = rewrite(stored, msgspec.structs.replace(defaults_in(view), **changes))
    unchanged = mod_revision(DEFAULTS_KEY) == (stored.mod_revision if stored else 0)
    return Txn().when(unchanged).then(put(DEFAULTS_KEY, record))


async def _read(client: Client) -> View:
    """Read the hosts only if the record is missing or damaged."""
    view, _ = await read_view(client, [DEFAULTS_KEY])
    return view if _stored(view) else (await read_view(client, [PREFIX, HOSTS]))[0]


def _stored(view: View) -> ClusterDefaults | None:
    return decode_or_none(view.get(DEFAULTS_KEY), ClusterDefaults)
