"""The faults of an installed cluster. None destroys the last good copy of anything, so no loss is ever excused.

Each kind has a script: a context manager that yields its proof, or raises `NotApplicable`. It need not clean up after
an exception, because the machines are then discarded. `ClusterFault` runs a script as a `Fault`.

These faults need more explanation than their names give:

- `blackout` cuts the power of all machines.
- `cable-replug` and `switch-reboot` take the carrier away, whereas the `link-` faults only drop frames. After the
  switch's reboot, one port may forward 10 or 35 s late.
- `wrong-clock` shifts a machine's clock by up to 300 days. `wrong-clock-at-boot` and `expired-certificate` follow a
  power cut.
- The `kill-` faults send SIGKILL or SIGTERM. `kill-agent` may hit the switch, and `kill-service` hits any role that has
  no fault of its own.
- `old-directory` puts a pool directory back to the beginning of the round, and `damaged-file` truncates or removes a
  volume.
- `broken-qemu` makes QEMU exit at once and kills the host's guests. `broken-agent` kills every agent while it starts,
  and `crashing-keeper` kills the keeper three times.

In a round with a firmware fault, new VMs have a TPM. In a round with a bridge or uplink fault, the VMs of the project
`default` are on a bridge.
"""

import signal
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager
from functools import partial, reduce
from operator import or_
from typing import Final, NamedTuple

from plasmacloud.lab.faults.machine_processes import AGENT, GUEST, KEEPER, POOL, STORE
from plasmacloud.lab.targets.cluster.storm.deployment import SYSTEM_DISK_MACHINE, Equipment, unavailable_equipment
from plasmacloud.lab.targets.cluster.storm.faults import disks, hosts, links, machines, processes
from plasmacloud.lab.targets.cluster.storm.model.causes import Harm
from plasmacloud.lab.targets.cluster.storm.schedule import Step
from plasmacloud.lab.targets.cluster.storm.state import NotApplicable, Storm
from plasmacloud.sandbox.disks.protocol import SyncAction


class FaultKind(NamedTuple):
    """A kind of fault. One that is ``everywhere`` may affect all machines.

    One that ``destroys`` a replica waits until the cluster is whole, and the next operation waits for it to land.
    """

    script: Callable[[Storm, Step, str], AbstractAsyncContextManager[str]]
    harm: Harm
    durations_s: tuple[float, ...] = (1, 2.5, 6, 14)
    everywhere: bool = False
    destroys: bool = False
    needs: Equipment = Equipment.NONE

    @property
    def machine(self) -> str | None:
        """The only machine that can have this fault, or None if all can."""
        return SYSTEM_DISK_MACHINE if Equipment.SYSTEM_DISK in self.needs else None

    def check_equipment(self) -> None:
        """Raise `NotApplicable` if this computer lacks what the fault needs."""
        if reason := unavailable_equipment().get(self.needs):
            raise NotApplicable(reason)


CABLE_REPLUG, SWITCH_REBOOT = "cable-replug", "switch-reboot"
_SERVICES: Final = tuple(f" {name} serve" for name in ("vm", "iam", "s3", "flaredb", "backup", "cluster"))
_PROCESSES: Final = {
    # name: the command lines, the harm of a kill, and the harm of a freeze
    "store": ((STORE,), Harm.SILENCES_STORAGE, Harm.SILENCES),
    "pool": ((POOL,), Harm.SILENCES_STORAGE, Harm.SILENCES_STORAGE),
    "rbd-server": (("ceph.pool_process",), Harm.SILENCES_STORAGE, Harm.SILENCES_STORAGE),
    "keeper": ((KEEPER,), Harm.KILLS_GUESTS, Harm.SILENCES_HOST),
    "agent": ((AGENT, AGENT, " host switch"), Harm.NONE, Harm.NONE),
    "guest": ((GUEST,), Harm.KILLS_GUESTS, Harm.SILENCES_HOST),
    "service": (_SERVICES, Harm.NONE, Harm.NONE),
}
_DISK_FAULTS: Final = {"disk-error": SyncAction.ERROR, "disk-full": SyncAction.FULL, "disk-stall": SyncAction.HANG}
_SYSTEM_DISK_FAULTS: Final = {"stall": SyncAction.HANG, "read-only": SyncAction.READ_ONLY, "full": SyncAction.FULL}

FAULTS: Final[dict[str, FaultKind]] = {
    "power-cut": FaultKind(machines.power_cut, Harm.POWER_CUT, (5, 14)),
    "blackout": FaultKind(partial(machines.power_cut, everywhere=True), Harm.POWER_CUT, (5,), everywhere=True),
    "freeze-machine": FaultKind(machines.freeze_machine, Harm.SILENCES),
    "kill-all-pools": FaultKind(
        partial(processes.kill_everywhere, POOL), Harm.SILENCES_STORAGE, (1, 4), everywhere=True
    ),
    "kill-all-stores": FaultKind(partial(processes.kill_everywhere, STORE), Harm.SILENCES, (1, 10), everywhere=True),
    "kill-supervisor": FaultKind(processes.kill_supervisor, Harm.NONE, (2, 6)),
    "kill-storage-worker": FaultKind(partial(processes.signal_worker, signal.SIGKILL), Harm.SILENCES_STORAGE, (1, 4)),
    "freeze-storage-worker": FaultKind(partial(processes.signal_worker, signal.SIGSTOP), Harm.SILENCES_STORAGE),
    **{
        f"kill-{name}": FaultKind(partial(processes.kill, words), harm, (1, 4, 10))
        for name, (words, harm, _) in _PROCESSES.items()
    },
    **{
        f"freeze-{name}": FaultKind(
            partial(processes.freeze, words), harm, (2.5, 30) if name == "guest" else (2.5, 6, 14)
        )
        for name, (words, _, harm) in _PROCESSES.items()
    },
    **{
        name: FaultKind(partial(disks.break_disk, action), Harm.DAMAGES_STORAGE)
        for name, action in _DISK_FAULTS.items()
    },
    "link-down": FaultKind(links.disconnect, Harm.DISCONNECTS),
    CABLE_REPLUG: FaultKind(links.replug_cable, Harm.DISCONNECTS, (3, 5, 10)),
    "ceph-link-down": FaultKind(links.disconnect_from_ceph, Harm.SILENCES, (2.5, 14, 40)),
    "link-one-way": FaultKind(links.one_way, Harm.DISCONNECTS),
    "link-partial": FaultKind(links.break_pair, Harm.SILENCES, everywhere=True),
    "link-flapping": FaultKind(links.flap, Harm.SILENCES, (6, 14)),
    "link-lossy": FaultKind(links.lose_packets, Harm.SILENCES, (6, 14)),
    "wrong-clock": FaultKind(machines.wrong_clock, Harm.NONE, (6, 14)),
    disks.OLD_DIRECTORY: FaultKind(
        partial(disks.while_down, disks.put_back), Harm.DAMAGES_STORAGE, (1,), everywhere=True, destroys=True
    ),
    "damaged-file": FaultKind(
        partial(disks.while_down, disks.damage_file), Harm.DAMAGES_STORAGE, (1,), everywhere=True, destroys=True
    ),
    "link-dying": FaultKind(links.flap_and_die, Harm.SILENCES, (14,)),
    "mtu-black-hole": FaultKind(links.drop_jumbo_frames, Harm.SILENCES, (6, 30), needs=Equipment.JUMBO_FRAMES),
    SWITCH_REBOOT: FaultKind(
        links.reboot_switch, Harm.DISCONNECTS | Harm.SHARED, (5, 5, 5, 30, 30, 120), everywhere=True
    ),
    "wrong-clock-at-boot": FaultKind(machines.boot_with_wrong_clock, Harm.POWER_CUT, (14,)),
    "expired-certificate": FaultKind(machines.boot_with_expired_certificate, Harm.POWER_CUT, (14,)),
    "broken-qemu": FaultKind(hosts.break_qemu, Harm.KILLS_GUESTS, (6, 30)),
    "broken-agent": FaultKind(processes.break_agent, Harm.SILENCES_HOST, (6, 30)),
    "crashing-keeper": FaultKind(processes.crash_keeper_repeatedly, Harm.KILLS_GUESTS, (6,)),
    "kill-firmware": FaultKind(processes.kill_firmware, Harm.KILLS_GUESTS, needs=Equipment.TPM),
    "missing-firmware": FaultKind(
        hosts.remove_firmware_elsewhere, Harm.NONE, (14,), everywhere=True, needs=Equipment.TPM
    ),
    "uplink-down": FaultKind(hosts.unplug_uplink, Harm.NONE, (2.5, 30), needs=Equipment.BRIDGES),
    "bridge-recreated": FaultKind(hosts.recreate_bridge, Harm.NONE, needs=Equipment.BRIDGES),
    **{
        f"system-disk-{name}": FaultKind(
            partial(disks.break_system_disk, action), Harm.SILENCES, (2.5, 30), needs=Equipment.SYSTEM_DISK
        )
        for name, action in _SYSTEM_DISK_FAULTS.items()
    },
}
SITE_OPERATIONS: Final = ("switch-sites", "promote-standby", "rehearse", "restart-replication")


def equipment_for(names: Iterable[str]) -> Equipment:
    """Return what a deployment needs for these steps."""
    needs = {name: fault.needs for name, fault in FAULTS.items()}
    needs |= dict.fromkeys(("change-drive-class", "drain-drive"), Equipment.DRIVES)
    needs |= dict.fromkeys(SITE_OPERATIONS, Equipment.SECOND_SITE)
    return reduce(or_, (needs[name] for name in names if name in needs), Equipment.NONE)
