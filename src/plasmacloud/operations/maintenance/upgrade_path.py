"""Which releases a machine may switch to: only adjacent ones run together, and none below the cluster's level."""

from collections.abc import Mapping
from pathlib import Path

from plasmacloud.base.release_levels import level_of, release_of
from plasmacloud.client import Client
from plasmacloud.cluster.members import list_machines
from plasmacloud.cluster.seen_level import read_seen_level
from plasmacloud.control.cluster_level import read_stored_level
from plasmacloud.operations.maintenance.machine import NotNow


def check_path(target: str, level: int, running: Mapping[str, str]) -> None:
    """Raise `NotNow` unless a machine may start the version ``target``. ``running`` has each machine's version."""
    wanted = level_of(target)
    stored, level = level, max([level, *(level_of(version) - 1 for version in running.values())])
    # After a skipped release the stored level lags, so the target would allow a further step back.
    if wanted < level or stored < wanted == level:
        raise NotNow(
            f"cannot go back to release {target}: the cluster has release level {level}, so it may have stored "
            "settings and data that this release would damage",
            hint="only a new cluster, restored from a backup from before the upgrade, can run that release",
        )
    if behind := [f"{name} ({version})" for name, version in running.items() if level_of(version) < wanted - 1]:
        raise NotNow(
            f"release {target} cannot run beside {', '.join(behind)}; "
            f"upgrade all machines to release {release_of(wanted - 1)} first"
        )
    if level < wanted - 1:
        raise NotNow(
            f"release {target} needs release level {wanted - 1}, but the cluster has level {level}",
            hint="finish the previous upgrade first; see `plasma cluster level`",
        )


async def require_path(client: Client, target: str, run_dir: Path) -> None:
    """Apply `check_path` to the cluster and the machine with this directory. Raises `NotNow` or `ClientError`."""
    running = {each.name: each.status.program for each in await list_machines(client) if each.status is not None}
    seen = read_seen_level(run_dir)  # After a restore of the store, only this shows which formats the drives have.
    check_path(target, seen if seen > level_of(target) else await read_stored_level(client), running)
