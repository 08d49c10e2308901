"""The changes that servers make to a disk's `Copies` record. Each one that changes a role raises the epoch."""

from collections.abc import Collection, Sequence

import msgspec

from plasmacloud.vmc.model.storage_records import Copies


def secondaries(copies: Copies) -> tuple[str, ...]:
    """Return the in-sync secondaries and the one that is joining."""
    return (*copies.synced, copies.joining) if copies.joining else copies.synced


def members(copies: Copies | None) -> set[str]:
    """Return the primary and all secondaries."""
    return set() if copies is None else {copies.server, *secondaries(copies)}


def without(copies: Copies, names: Collection[str]) -> Copies:
    """Drop these secondaries."""
    synced = [name for name in copies.synced if name not in names]
    return _with(copies, synced, "" if copies.joining in names else copies.joining)


def with_joining(copies: Copies, name: str) -> Copies:
    """Begin a resync to this server."""
    begun = _with(copies, copies.synced, name)
    holders = tuple(sorted({*copies.holders, copies.server, name}))
    return msgspec.structs.replace(begun, joined={**begun.joined, name: begun.epoch}, holders=holders)


def with_joining_in_sync(copies: Copies) -> Copies:
    """End a resync. The epoch stays, because no link changes."""
    done = _with(copies, secondaries(copies), "")
    return msgspec.structs.replace(done, epoch=copies.epoch, durable=True)


def in_new_term(copies: Copies, primary: str, synced: Sequence[str]) -> Copies:
    """Make ``primary`` the primary, to which the secondaries ``synced`` have to be connected again."""
    begun = _with(copies, [name for name in synced if name != primary], "")
    return msgspec.structs.replace(begun, server=primary, term=begun.epoch)


def handed_to(copies: Copies, name: str) -> Copies:
    """Make a secondary the primary. The others stay in sync, because they too have every acknowledged write."""
    return msgspec.structs.replace(in_new_term(copies, name, copies.synced), before=copies.server)


def in_epoch_above(copies: Copies, epoch: int) -> Copies:
    """Raise the epoch beyond ``epoch``, without changing a role or a link."""
    return msgspec.structs.replace(without(copies, ()), epoch=max(copies.epoch, epoch) + 1)


def with_holder(copies: Copies, name: str) -> Copies:
    return msgspec.structs.replace(copies, holders=tuple(sorted({*copies.holders, name})))


def deleted(copies: Copies) -> Copies:
    return msgspec.structs.replace(_with(copies, (), ""), deleted=True)


def _with(copies: Copies, synced: Sequence[str], joining: str) -> Copies:
    return msgspec.structs.replace(
        copies,
        epoch=copies.epoch + 1,
        replica=synced[0] if synced else joining,
        in_sync=bool(synced),
        others=tuple(synced[1:]),
        newcomer=joining if synced else "",
        joined={name: copies.joined_in(name) for name in (*synced, joining) if name},
    )
