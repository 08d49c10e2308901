"""Mutants that each violate one guarantee about leases."""

from collections.abc import Container, Iterable
from typing import Any

from plasmacloud.chainfire.leases.lessor import Lessor
from plasmacloud.chainfire.mvcc.lease_table import LeaseTable
from plasmacloud.chainfire.mvcc.slices import Work
from plasmacloud.chainfire.replica.lease_tasks import LeaseTasks
from plasmacloud.chainfire.replica.replica import Replica
from plasmacloud.chainfire.replica.waiters import ReadWaiter
from plasmacloud.chainfire.state.lease_commands import IdleMark
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.chainfire.state.state_machine import StateMachine
from plasmacloud.chainfire.state.state_meta import Applied


class RenewsWithoutAsking(Replica):
    """Confirms renewals without checking its leadership with a quorum."""

    def confirm(self, waiter: ReadWaiter) -> None:
        waiter.run()


class DeafLessor(Lessor):
    """Renewals are answered, and change nothing."""

    def renew(self, lease_id: int, now: float) -> None:
        self.follow(now)


class RenewsNothing(Replica):
    class lease_tasks_class(LeaseTasks):
        lessor_class = DeafLessor


class AnyTermEndsLeases(StateMachine):
    """Applies a lease expiry that was decided in an earlier term."""

    def _execute_in_slices(self, kind: int, body: bytes, want_reply: bool) -> Work[Applied]:
        if kind == CommandKind.LEASE_EXPIRE:
            body = self.applied_term.to_bytes(8, "little") + body[8:]
        return super()._execute_in_slices(kind, body, want_reply)


class Clinging(LeaseTable):
    """A key that is put again without a lease still goes with the old one."""

    living: Container[bytes]

    def attach(self, key: bytes, lease_id: int) -> None:
        if lease_id or key not in self.living:
            super().attach(key, lease_id)


class KeysStayAttached(StateMachine):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.store.leases = leases = Clinging()
        self.store._leased = leases.of_key
        leases.living = self.store.index.live


class OldTimesCount(Lessor):
    """A new leader goes on with the time that leases had under the one before."""

    def __init__(self, table: LeaseTable, now: float) -> None:
        super().__init__(table, now - 1.0)


class GivesNoNewTime(Replica):
    class lease_tasks_class(LeaseTasks):
        lessor_class = OldTimesCount


class KeepsMarks(Lessor):
    """Renewals are acknowledged while the log still says that the lease is idle."""

    def withdraw(self, lease_ids: Iterable[int]) -> list[IdleMark]:
        return []

    def is_marked(self, lease_id: int) -> bool:
        return False


class RenewsMarkedLeases(Replica):
    class lease_tasks_class(LeaseTasks):
        lessor_class = KeepsMarks
