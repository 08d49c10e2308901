"""Follows a pool's scrub, and prints its result."""

import time

import click

from plasmacloud.base.errors import StorageError
from plasmacloud.cli.common.cloud.interface import Cloud
from plasmacloud.cli.common.errors import Incomplete, say
from plasmacloud.cli.common.output import emit, safe, table
from plasmacloud.cli.vm.progress import WaitTimeout
from plasmacloud.vmc.model.replica_status import ReplicaStatus, replica_status_in
from plasmacloud.vmc.model.scrubs import describe_scrub
from plasmacloud.vmc.service.vms import NoSuchPool


class ScrubReport:
    """The scrub status of a pool's servers, of which ``expected`` should be online. Raises `NoSuchPool`."""

    def __init__(self, replicas: ReplicaStatus, pool: str, expected: frozenset[str] = frozenset()) -> None:
        self.pool = pool
        self.servers = {name: server.scrub for name, server in sorted(replicas.active(pool).items())}
        if not self.servers and not expected:
            raise NoSuchPool(f"the pool {pool!r} is offline or does not exist", hint="see `plasma pool list`")
        self.damage = [(name, each) for name, status in self.servers.items() if status for each in status.damage]
        holders = expected.union(*(copies.complete for copies in replicas.of(pool).values()))
        self.unchecked = [f"{name}: the server is offline" for name in sorted(holders - self.servers.keys())]
        for name, status in self.servers.items():
            if status is None:
                self.unchecked.append(f"{name}: the server has not reported on its scrubs")
            elif status.cancelled:
                self.unchecked.append(f"{name}: its scrub was cancelled")
            elif run := status.running or status.last:
                self.unchecked += [f"{name}: {reason}" for reason in run.skipped]

    def print(self, output: str) -> None:
        if output != "table":
            emit({"pool": self.pool, "servers": self.servers, "unchecked": self.unchecked}, output)
            return
        table(["SERVER", "SCRUB"], [[safe(name), describe_scrub(status)] for name, status in self.servers.items()])
        if self.damage:
            click.echo()
            rows = [
                [safe(each.description), safe(name), each.problem.value, each.chunks, each.offset]
                for name, each in self.damage
            ]
            table(["DAMAGED", "FOUND BY", "PROBLEM", "CHUNKS", "FIRST OFFSET"], rows)
        if self.unchecked:
            click.echo("\nNot checked completely:")
            for line in self.unchecked:
                click.echo(safe(f"  {line}"))

    def check(self, *, must_be_complete: bool) -> None:
        """Raise `StorageError` if damage remains, and `Incomplete`."""
        if self.damage:
            hint = "start any offline storage server and scrub again, or run `plasma pool bad-blocks`"
            raise StorageError(f"the pool {self.pool} has damaged data that could not be repaired", hint=hint)
        if self.unchecked and must_be_complete:
            raise Incomplete("the scrub did not check all data", hint="remove the cause, and scrub again")


async def read_report(cloud: Cloud, pool: str) -> ScrubReport:
    state = await cloud.state("replicas")
    if not state.complete:
        say("the report covers only the disks of your projects")
    return ScrubReport(replica_status_in(state.view), pool)


async def wait_for_scrub(cloud: Cloud, pool: str, request: str, within_s: float) -> ScrubReport:
    """Print the progress until all servers have seen the request, if any, and are idle. Raises `WaitTimeout`."""
    deadline, printed = time.monotonic() + within_s, dict[str, str]()
    expected, started = frozenset[str](), set[str]()
    earlier: dict[str, str] = {}  # A change means that a server has seen this request, or one that replaced it.
    async with cloud.mirror("replicas") as mirror:
        while True:
            report, busy = ScrubReport(replica_status_in(mirror.view), pool, expected), []
            expected = expected.union(report.servers)
            for name, status in report.servers.items():
                if status is None:
                    continue
                first_seen = earlier.setdefault(name, status.request)
                if status.running or request in ("", status.request) or status.request != first_seen:
                    started.add(name)
                if status.running or name not in started:
                    busy.append(safe(name))
                if status.running and printed.get(name) != (progress := describe_scrub(status)):
                    printed[name] = progress
                    say(safe(f"{name}: {progress}"))
            if not busy:
                return report
            if not await mirror.changed(mirror.revision, deadline - time.monotonic()):
                hint = f"it continues in the background; see `plasma pool scrub {pool} --status`"
                raise WaitTimeout(f"the scrub has not finished on {', '.join(busy)}", hint=hint)
