"""The real controller with a clock that stands still and with one that races; and with mistakes that must be found."""

import msgspec

from plasmacloud.client.ops import Put, Txn
from plasmacloud.control.reconciler import Decision, Reconciler, View
from plasmacloud.sim.vms.ownership import (
    EXPORT,
    OWNER,
)
from plasmacloud.vmc.controller.next_step import Rules
from plasmacloud.vmc.controller.reconciler import Controller
from plasmacloud.vmc.model.records import DRAINS, Export, Owner, Phase, decode_record, encode_record


def patient() -> Controller:
    """Waits for a host that does not say whether it has started the VM."""
    return _controller(start_within_s=60.0)


def impatient() -> Controller:
    """Gives the VM to another host at once."""
    return _controller(start_within_s=0.0)


def _controller(start_within_s: float) -> Controller:
    rules = Rules(backoff_s=(0.0,) * 5, steady_s=0.0, start_within_s=start_within_s)
    return Controller("h1", rules=rules, margin_s=0.0, many_margin_s=0.0, wall_clock_ns=lambda: 0)


class Mutant:
    """The controller with a mistake in what it reads or writes."""

    def __init__(self) -> None:
        self._controller: Reconciler = patient()

    def decide(self, view: View, now_s: float) -> Decision:
        """As the controller, but for the mistake."""
        decision = self._controller.decide(self.reads(view), now_s)
        writes = tuple(msgspec.structs.replace(write, txn=self.writes(write.txn, view)) for write in decision.writes)
        return msgspec.structs.replace(decision, writes=writes)

    def reads(self, view: View) -> View:
        """What it believes to be in the store."""
        return view

    def writes(self, txn: Txn, view: View) -> Txn:
        """What it sends."""
        return txn


class TakesAnyExportForProof(Mutant):
    """It starts the VM although the pool has not heard of the new generation."""

    def reads(self, view: View) -> View:
        if OWNER not in view or EXPORT not in view:
            return view
        owner, export = decode_record(view[OWNER].value, Owner), decode_record(view[EXPORT].value, Export)
        export = msgspec.structs.replace(export, generation=owner.generation)
        return {**view, EXPORT: msgspec.structs.replace(view[EXPORT], value=encode_record(export))}


class UsesGenerationAgain(Mutant):
    """Another host gets the VM in the generation of the one before."""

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
    """What it has decided long ago is written over what is true now."""

    def writes(self, txn: Txn, view: View) -> Txn:
        return msgspec.structs.replace(txn, compares=())


class ForgetsDrains(Mutant):
    """It has chosen a host before that was drained, and does not compare that it still is not."""

    def writes(self, txn: Txn, view: View) -> Txn:
        compares = tuple(each for each in txn.compares if not each.key.decode().startswith(DRAINS))
        return msgspec.structs.replace(txn, compares=compares)


class UsesNumbersOfMigrationsAgain(Mutant):
    """The second attempt has the number of the first."""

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
