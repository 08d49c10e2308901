"""`plasma cluster failover`: the restart delay, the cluster's lease, and suspending failover for planned work."""

import time

import click
import msgspec

from plasmacloud.base.units import format_duration
from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import emit, printable
from plasmacloud.cli.common.settings import Duration
from plasmacloud.vmc.model.failover_settings import Suspension


class _Response(msgspec.Struct, frozen=True):
    """The API's `FailoverSettings`. Release 0.7.0 answers with null if its cluster has no restart delay."""

    lease_s: int = 0
    suspension: Suspension | None = None
    restart_delay_s: int | None = None


@click.group(
    cls=LazyGroup,
    epilog=examples(
        "plasma cluster failover show",
        "plasma cluster failover set --restart-delay 15s",
        'plasma cluster failover suspend --for 30m --reason "new switch"',
    ),
)
def failover() -> None:
    """Set how long hosts may be unreachable, or suspend failover."""


@failover.command(epilog=examples("plasma cluster failover show -o json"))
@cloud_command
def show(settings: CloudSettings) -> None:
    """Show the restart delay, the cluster's lease, and whether failover is suspended."""
    _request(settings)


@failover.command(
    "set",
    epilog=examples("plasma cluster failover set --restart-delay 15s", "plasma cluster failover set --lease 15s"),
)
@option(
    "--restart-delay",
    type=Duration(allow_zero=True),
    help="How long VMs wait for a silent host after its lease, from 0s to 1h.",
)
@option("--lease", type=Duration(), help="How long a host may be silent before its lease ends, from 2s to 1h.")
@cloud_command
def set_lease(settings: CloudSettings, lease: float | None, restart_delay: float | None = None) -> None:
    """Set the restart delay or the lease of all hosts, without restarting guests.

    A network interruption that is shorter than the restart delay restarts no VM. VMs restart without the delay if
    there is evidence that their host is dead, such as silence on two links. The default delay is 15s.

    The lease decides when an unreachable host pauses its guests and loses its primary replicas. A longer lease
    therefore also stalls other hosts' writes for longer. The setting overrides `plasma host run --lease`.
    """
    if lease is None and restart_delay is None:
        raise click.UsageError("give --restart-delay, --lease or both")
    given = {"lease_s": lease, "restart_delay_s": restart_delay}
    _request(settings, **{name: value for name, value in given.items() if value is not None})


@failover.command(epilog=examples("plasma cluster failover reset"))
@cloud_command
def reset(settings: CloudSettings) -> None:
    """Remove the cluster's lease, so that each host uses its own (3 s by default)."""
    _request(settings, lease_s=None)


@failover.command(epilog=examples('plasma cluster failover suspend --for 30m --reason "new switch"'))
@option("--for", "for_s", type=Duration(), default="1h", help="Resume by itself after this.")
@option("--reason", default="", help="A note for other operators.")
@cloud_command
def suspend(settings: CloudSettings, for_s: float, reason: str) -> None:
    """Suspend failover for planned network work.

    The VMs of an unreachable host stay there. They pause while the host is cut off, and continue when it returns. The
    VMs of a host that really dies stay down until you run `plasma host confirm-dead` or failover resumes.
    """
    _request(settings, suspend_for_s=for_s, reason=reason)


@failover.command(epilog=examples("plasma cluster failover resume"))
@cloud_command
def resume(settings: CloudSettings) -> None:
    """Resume failover. The VMs of hosts that are still unreachable restart elsewhere at once."""
    _request(settings, suspend_for_s=None)


def _request(settings: CloudSettings, **change: object) -> None:
    """Make the change, if there is any, and print the settings."""
    found = settings.call("PATCH" if change else "GET", "/v1/cluster/failover", _Response, change or None)
    suspension, delay_s = found.suspension, found.restart_delay_s or 0
    left_s = max(0, round((suspension.until_ns - time.time_ns()) / 1e9)) if suspension else None
    if settings.output != "table":
        details = {"reason": suspension.reason if suspension else "", "resumes_in_s": left_s}
        timing = {"lease_s": found.lease_s or None, "restart_delay_s": delay_s}
        emit({**timing, "suspended": suspension is not None, **details}, settings.output)
        return
    state = "enabled"
    if suspension is not None:
        state = f"suspended, resumes in {format_duration(left_s)}" if left_s else "suspended, resumes soon"
        state += f" ({printable(suspension.reason.encode())})" if suspension.reason else ""
    click.echo(f"failover  {state}")
    click.echo(f"lease     {format_duration(found.lease_s) if found.lease_s else 'set by each host (default: 3s)'}")
    click.echo(f"delay     {delay_s}s before VMs restart")
