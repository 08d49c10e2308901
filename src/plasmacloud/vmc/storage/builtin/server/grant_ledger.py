"""A storage server's decisions about grants, without I/O. `plasmacloud.vmc.model.grants` has the safety argument."""

from typing import NamedTuple

from plasmacloud.vmc.model.grants import PROMISE_S, Instance
from plasmacloud.vmc.model.records import Owner
from plasmacloud.vmc.model.storage_records import Copies, Export


class Known(NamedTuple):
    """A VM's records at one revision of the store. ``revision`` is that of the last change to ``copies``."""

    owner: Owner
    copies: Copies
    revision: int


class GrantLedger:
    """The grants that the server ``name`` has promised, and its writes to the store that may still take effect.

    ``promised_until_s`` is when the promises of the server's previous process end.
    """

    def __init__(self, name: str, promised_until_s: float = 0.0) -> None:
        self._name = name
        self._inherited_until_s = promised_until_s
        self._promises: dict[str, dict[Instance, float]] = {}  # by VM: when each promise ends
        # By UUID and added server: the revision that the write replaces.
        self._proposals: dict[str, dict[str, int]] = {}

    def grant(self, instance: Instance, known: Known, started_at: int, now_s: float) -> tuple[str, ...]:
        """Grant an instance its disk, and return all servers whose grants it needs. A refusal returns none.

        ``started_at`` is the first revision of the store that this process has read.
        """
        owner, copies, revision = known
        if (owner.uuid, owner.generation, copies.uuid) != (instance.uuid, instance.generation, instance.uuid):
            return ()
        proposed = self._proposals.get(instance.uuid, {})
        needed = {*copies.complete, *(server for server, replaces in proposed.items() if replaces >= revision)}
        if revision <= started_at and copies.server == self._name:
            needed |= {*copies.holders, copies.joining} - {""}  # The previous process may have proposed any of these.
        lasting = {other: until_s for other, until_s in self._promises.get(instance.vm, {}).items() if until_s > now_s}
        self._promises[instance.vm] = {**lasting, instance: now_s + PROMISE_S}
        return tuple(sorted(needed))

    def propose(self, copies: Copies, before: Copies | None, replaces: int) -> float:
        """Note that ``copies`` is about to replace the revision ``replaces``, and return when it may be written.

        ``before`` is the record at that revision, or None if it is not known.
        """
        added = set(copies.complete) - set(before.complete if before else ())
        if not added:
            return 0.0
        self._proposals.setdefault(copies.uuid, {}).update(dict.fromkeys(added, replaces))
        return max([self._inherited_until_s, *self._promises.get(copies.vm, {}).values()])

    def may_fence_at(self, vm: str, export: Export) -> float:
        """Return when an export record may be written, which is when the grants to other instances have expired."""
        exported = Instance(vm, export.uuid, export.generation)
        others = (until_s for instance, until_s in self._promises.get(vm, {}).items() if instance != exported)
        return max([self._inherited_until_s, *others])

    def forget(self, uuid: str) -> None:
        """Drop the proposals for a VM whose disk has been deleted."""
        self._proposals.pop(uuid, None)
