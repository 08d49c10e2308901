"""What the steps share: the three machines, and checks of the cluster and its database guest."""

import re
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from tools.package.acceptance.machines import Failed, Machine, wait_for

from plasmacloud.guests.linux.console import Boot, Commit, parse_console

T = TypeVar("T")


def expect(condition: object, problem: str) -> None:
    """Raise `Failed` unless the condition holds."""
    if not condition:
        raise Failed(problem)


def on_each(machines: Iterable[Machine], action: Callable[[Machine], T]) -> list[T]:
    """Run an action on several machines at once."""
    with ThreadPoolExecutor() as threads:
        return list(threads.map(action, machines))


class Cluster:
    """The three machines. All of them must be up when a method is called, unless it takes a machine."""

    def __init__(self, machines: Sequence[Machine]) -> None:
        self.machines = machines
        self.first = machines[0]

    def others(self, machine: Machine) -> list[Machine]:
        """Return the other two machines."""
        return [each for each in self.machines if each is not machine]

    def wait_until_ready(self) -> None:
        """Wait until all roles of all machines are ready."""

        def ready() -> bool:
            members = self.first.read("plasma cluster members")
            expect(len(re.findall(r"(?m)^n\d +\S+ +ready ", members)) == len(self.machines), members)
            return True

        wait_for("all roles to be ready", ready, every_s=4.0)

    def wait_until_protected(self) -> None:
        """Wait until all roles are ready, and any one machine may fail."""
        self.wait_until_ready()
        self.first.retry("plasma status", "Any one host may die")

    def host_of(self, vm: str) -> Machine:
        """Return the machine that runs a VM."""

        def find() -> re.Match[str] | None:
            return re.search(rf"(?m)^{vm} +running +n(\d)", self.first.read("plasma vm list"))

        return self.machines[int(wait_for(f"{vm} to run", find)[1]) - 1]


def last_commit(machine: Machine, vm: str) -> Commit:
    """Wait for a database guest's next transaction, and return it. Saved output may be from an earlier boot."""

    def newest() -> Commit | None:
        return next((record for record in reversed(_console(machine, vm)) if isinstance(record, Commit)), None)

    saved = wait_for(f"the first transaction of {vm}", newest)
    return wait_for(f"{vm} to commit another transaction", lambda: now if (now := newest()) != saved else None)


def expect_restart_without_loss(machine: Machine, vm: str, before: Commit) -> None:
    """Check that a database guest boots again, and finds a transaction that it acknowledged earlier."""

    def find() -> list[Boot]:
        return [record for record in _console(machine, vm) if isinstance(record, Boot) and record.number > before.boot]

    boot = wait_for(f"{vm} to boot again", find)[-1]
    print(f"{vm} acknowledged transaction {before.number}; its boot {boot.number} found {boot.last_commit}\n")
    expect(boot.last_commit >= before.number, f"{vm} has lost transactions")


def expect_no_restart(machine: Machine, vm: str, before: Commit) -> None:
    """Check that a database guest still commits, and has not been restarted."""
    now = last_commit(machine, vm)
    expect(now.boot == before.boot, f"{vm} was restarted")
    print(f"{vm} kept running, from transaction {before.number} to {now.number}\n")


def _console(machine: Machine, vm: str) -> list[Boot | Commit]:
    return parse_console(machine.read(f"plasma vm console {vm} --log").encode())
