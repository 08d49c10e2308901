"""What the operator must settle before a machine is upgraded, because the new release could not choose safely."""

from pathlib import Path

from plasmacloud.base.release_levels import LEVEL, level_of
from plasmacloud.cluster.machine_config import MachineConfig, Roles
from plasmacloud.operations.maintenance.machine import NotNow

_LAST_LEVEL_WITH_IMPLIED_RESERVE = 7


def check_old_settings(machine: MachineConfig, roles: Roles, running: str) -> None:
    """Raise `NotNow` if the machine, which runs the release ``running``, relies on a default that has ended."""
    if level_of(running) < LEVEL and machine.tls is not None and not machine.closed:
        raise NotNow(
            "the cluster is still open: its API, console and store do not require the credentials of a new cluster",
            hint="run `plasma cluster close` with the present release, and repeat the upgrade",
        )
    if level_of(running) <= _LAST_LEVEL_WITH_IMPLIED_RESERVE and _has_implied_fixed_reserve(machine, roles):
        raise NotNow(
            f"{machine.name} keeps only 1 GiB of memory from its guests, so its VMs might not fit the default reserve",
            hint='add memory-reserve = "fixed" under [host] to keep its capacity, or "scaled" to accept the default',
        )


def _has_implied_fixed_reserve(machine: MachineConfig, roles: Roles) -> bool:
    """Return whether the host is from before release 0.4.0, and its operator has not chosen a reserve."""
    if (host := roles.get("host")) is None or {"memory", "memory-reserve"} & host.keys():
        return False
    directory = Path(host.get("data-dir", machine.directory / "host")).expanduser()
    return (directory / "incarnation").exists() and not (directory / "scaled-reserve").exists()
