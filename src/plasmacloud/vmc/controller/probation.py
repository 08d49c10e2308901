"""Maintain each host's history of failures, from which its probation follows. No I/O.

The history is in the store, so that it survives a change of controller and `plasma host what-if` places VMs as the
controller would. It only orders the hosts that fit, so its writes need no comparisons.
"""

from collections.abc import Collection
from typing import Final

from msgspec.structs import replace

from plasmacloud.client.ops import delete, put
from plasmacloud.control.conditions import Effect
from plasmacloud.control.reconciler import View
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.controller.observed_times import FirstSeen, Moment
from plasmacloud.vmc.model.host_health import HISTORIES, HostHistory, Interruption
from plasmacloud.vmc.model.inventory import Host, Inventory
from plasmacloud.vmc.model.transactions import Edit

STABLE_S: Final = 600.0
"""A host's failures are forgotten when it has been in service for this long without another."""


class HostHistories:
    """Decides the writes to all hosts' histories."""

    def __init__(self) -> None:
        self._stable: FirstSeen[tuple[str, int]] = FirstSeen()

    def update(
        self,
        view: View,
        inventory: Inventory,
        now: Moment,
        *,
        lost: Collection[str],
        failed_starts: Collection[str],
        excused: bool,
    ) -> tuple[list[Edit], list[float]]:
        """Return the edits, and the delays until histories expire.

        ``excused`` means that the whole cluster is disturbed or in maintenance, so no single host is to blame.
        """
        edits, stable = [], []
        for name, host in inventory.hosts.items():
            history = _next_history(host, name in lost, name in failed_starts, excused or host.closed)
            if history is not None and history != host.history:
                history = replace(history, disk_addresses=_disk_addresses(inventory, host, history))
                write = put(HISTORIES + name, rewrite(view.get(HISTORIES + name), history))
                edits.append(Edit(compares=(), ops=(write,), why=f"host {name}: {history.current or 'in service'}"))
            elif history is not None and not history.current:
                stable.append((name, view[HISTORIES + name].mod_revision))
        delays_s = []
        for (name, _), since in self._stable.look(stable, now).items():
            if (left_s := since.s + STABLE_S - now.s) > 0:
                delays_s.append(left_s)
            else:
                edits.append(Edit(compares=(), ops=(delete(HISTORIES + name),), why=f"host {name}: stable again"))
        return edits, delays_s


def _next_history(host: Host, lost: bool, failed_start: bool, excused: bool) -> HostHistory | None:
    current = _interruption(host)
    if host.record is None or (host.history is None and (excused or not (current or failed_start))):
        return host.history
    history = host.history or HostHistory(incarnation=host.record.incarnation)
    incarnation = host.lease.incarnation if host.lease is not None else history.incarnation
    restarted, count = incarnation != history.incarnation, 0
    if history.current is Interruption.NONE and (restarted or current):
        count = 1
    elif history.current is Interruption.STARTING and (restarted or current is Interruption.ABSENT):
        count = 2  # This is a crash loop, which can be too fast for the controller to see every turn.
    return replace(
        history,
        incarnation=incarnation,
        interruptions=history.interruptions + (0 if excused else count),
        current=current,
        failed_over=(lost and not excused) or (history.failed_over and not restarted),
        failed_start=history.failed_start or (failed_start and not excused),
    )


def _disk_addresses(inventory: Inventory, host: Host, history: HostHistory) -> dict[str, str]:
    if history.current is not Interruption.SILENT:
        return {}
    exports = (vm.current_export for vm in inventory.vms.values() if vm.owner and vm.owner.host == host.name)
    return history.disk_addresses or {export.uuid: export.address for export in exports if export is not None}


def _interruption(host: Host) -> Interruption:
    if not host.ready:
        return Interruption.ABSENT if host.lease is None else Interruption.STARTING
    if host.agent_is_silent:
        return Interruption.SILENT
    unhealthy = any(each.effect.includes(Effect.MIGRATE) for each in host.conditions)
    return Interruption.UNHEALTHY if unhealthy else Interruption.NONE
