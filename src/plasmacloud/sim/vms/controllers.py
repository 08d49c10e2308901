"""The real controller with long and short timeouts, and mutants of it that the model must catch."""

import msgspec

from plasmacloud.client.ops import Put, Txn
from plasmacloud.control.conditions import CONDITIONS
from plasmacloud.control.reconciler import Decision, Reconciler, View
from plasmacloud.sim.vms.ownership import (
    EXPORT,
    OWNER,
)
from plasmacloud.vmc.controller.next_step import Rules
from plasmacloud.vmc.controller.reconciler import Controller
from plasmacloud.vmc.model.records import DRAINS, Owner, Phase, decode_record, encode_record
from plasmacloud.vmc.model.storage_records import Export


def patient() -> Controller:
    """Return a controller that waits for a host that has not yet reported whether it started the VM."""
    return _controller(start_within_s=60.0)


def impatient() -> Controller:
    """Return a controller that gives up on such a host at once and chooses another."""
    return _controller(start_within_s=0.0)


def _controller(start_within_s: float) -> Controller:
    rules = Rules(
        lease_grace_s=0.0,
        shared_outage_s=0.0,
        kill_within_s=0.0,
        lapse_s=0.0,
        backoff_s=(0.0,) * 5,
        steady_s=0.0,
        start_within_s=start_within_s,
        evacuate_after_s=0.0,
        restart_after_s=0.0,
        evacuation_retry_s=0.0,
    )
    return Controller("h1", rules=rules, wall_clock_ns=lambda: 0)


class Mutant:
    """The controller with one deliberate bug in what it reads or writes."""

    def __init__(self) -> None:
        self._controller: Reconciler = patient()

    def decide(self, view: View, now_s: float) -> Decision:
        decision = self._controller.decide(self.reads(view), now_s)
        writes = tuple(msgspec.structs.replace(write, txn=self.writes(write.txn, view)) for write in decision.writes)
        return msgspec.structs.replace(decision, writes=writes)

    def reads(self, view: View) -> View:
        return view

    def writes(self, txn: Txn, view: View) -> Txn:
        return txn


class TakesAnyExportForProof(Mutant):
    """Starts the VM although the pool has not fenced the old generation."""

    def reads(self, view: View) -> View:
        if OWNER not in view or EXPORT not in view:
            return view
        owner, export = decode_record(view[OWNER].value, Owner), decode_record(view[EXPORT].value, Export)
        export = msgspec.structs.replace(export, generation=owner.generation)
        return {**view, EXPORT: msgspec.structs.replace(view[EXPORT], value=encode_record(export))}


class UsesGenerationAgain(Mutant):
    """Gives the VM to another host without raising the generation."""

    def writes(self, txn: Txn, view: View) -> Txn:
        ops = tuple(self._with_old_generation(op, view) if isinstance(op, Put) else op for op in txn.success)
        return msgspec.structs.replace(txn, success=ops)

    def _with_old_generation(self, op: Put, view: View) -> Put:
        if op.key.decode() != OWNER or OWNER not in view:
            return op
        before, owner = decode_record(view[OWNER].value, Owner), decode_record(op.value, Owner)
        if owner.phase is not Phase.FENCING or before.generation == 0:
            return op
        owner = msgspec.structs.replace(owner, generation=before.generation)
        return msgspec.structs.replace(op, value=encode_record(owner))


class ComparesNothing(Mutant):
    """Writes without compares, so a stale decision overwrites the current state."""

    def writes(self, txn: Txn, view: View) -> Txn:
        return msgspec.structs.replace(txn, compares=())


class ForgetsDrains(Mutant):
    """Does not check that the chosen host is still undrained when it writes."""

    def writes(self, txn: Txn, view: View) -> Txn:
        compares = tuple(each for each in txn.compares if not each.key.decode().startswith(DRAINS))
        return msgspec.structs.replace(txn, compares=compares)


class IgnoresRecovery(Mutant):
    """Does not check that a host is still unhealthy when it restarts the host's VM elsewhere."""

    def writes(self, txn: Txn, view: View) -> Txn:
        compares = tuple(each for each in txn.compares if not each.key.decode().startswith(CONDITIONS))
        return msgspec.structs.replace(txn, compares=compares)


class UsesNumbersOfMigrationsAgain(Mutant):
    """Reuses the generation of a failed migration for the next attempt."""

    def writes(self, txn: Txn, view: View) -> Txn:
        ops = tuple(self._with_old_number(op) if isinstance(op, Put) else op for op in txn.success)
        return msgspec.structs.replace(txn, success=ops)

    def _with_old_number(self, op: Put) -> Put:
        if op.key.decode() != OWNER:
            return op
        owner = decode_record(op.value, Owner)
        if owner.phase is not Phase.MIGRATING:
            return op
        owner = msgspec.structs.replace(owner, next_generation=owner.generation + 1)
        return msgspec.structs.replace(op, value=encode_record(owner))
