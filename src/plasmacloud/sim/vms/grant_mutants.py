"""Variants of the grant protocol with one deliberate bug each. The model in `grants` must find all of them."""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from plasmacloud.sim.vms.grants import Rules
from plasmacloud.vmc.host.keeper.lease_guard import FenceActions, HeldLease, LeaseGuard
from plasmacloud.vmc.model.grants import Instance
from plasmacloud.vmc.model.storage_records import Copies, Export
from plasmacloud.vmc.storage.builtin.server.grant_ledger import GrantLedger, Known


class _FencesAtOnce(GrantLedger):
    def may_fence_at(self, vm: str, export: Export) -> float:
        return 0.0


class _GrantsAnyGeneration(GrantLedger):
    def grant(self, instance: Instance, known: Known, started_at: int, now_s: float) -> tuple[str, ...]:
        owner = replace(known.owner, generation=instance.generation)
        return super().grant(instance, known._replace(owner=owner), started_at, now_s)


class _KeepsOnePromise(GrantLedger):
    def grant(self, instance: Instance, known: Known, started_at: int, now_s: float) -> tuple[str, ...]:
        if instance.generation == known.owner.generation:
            self._promises.clear()
        return super().grant(instance, known, started_at, now_s)


class _HidesProposals(GrantLedger):
    def propose(self, copies: Copies, before: Copies | None, replaces: int) -> float:
        return super().propose(copies, before, -1)


class _AddsAtOnce(GrantLedger):
    def propose(self, copies: Copies, before: Copies | None, replaces: int) -> float:
        super().propose(copies, before, replaces)
        return 0.0


class _ForgetsPromises(GrantLedger):
    def __init__(self, name: str, promised_until_s: float = 0.0) -> None:
        super().__init__(name)


class _ForgetsEarlierWrites(GrantLedger):
    def grant(self, instance: Instance, known: Known, started_at: int, now_s: float) -> tuple[str, ...]:
        return super().grant(instance, known, 0, now_s)


class _TrustsAnyLease(LeaseGuard):
    def check(self, now_s: float, lease: HeldLease | None, grants: Mapping[str, float] | None = None) -> FenceActions:
        for vm in self.on_grants if self.may_run else ():
            self.confirm(vm)
        return super().check(now_s, lease, grants or {})


MUTANTS: Final = {
    "fences-during-a-grant": Rules(ledger=_FencesAtOnce),
    "grants-an-old-generation": Rules(ledger=_GrantsAnyGeneration),
    "remembers-only-its-last-grant": Rules(ledger=_KeepsOnePromise),
    "hides-a-proposed-replica": Rules(ledger=_HidesProposals),
    "adds-a-replica-during-a-grant": Rules(ledger=_AddsAtOnce),
    "forgets-its-grants-on-restart": Rules(ledger=_ForgetsPromises),
    "forgets-its-writes-on-restart": Rules(ledger=_ForgetsEarlierWrites),
    "runs-on-one-grant": Rules(covered=bool),
    "counts-a-grant-from-its-reply": Rules(counts_from_reply=True),
    "runs-unconfirmed-on-a-new-lease": Rules(guard=_TrustsAnyLease),
}
