"""The steps of ``cluster-upgrade``: three machines go from an earlier release to this one under Linux guests.

The upgraded cluster is then closed, while the supervisors of that release are still running.
"""

import asyncio
import os
import time

from plasmacloud.guests import linux
from plasmacloud.lab.targets.cluster.releases import current_environment, previous_environment
from plasmacloud.lab.targets.cluster.rig import NAMES, ClusterRig

_VMS = ("db1", "db2")


async def drive_upgrade(rig: ClusterRig, release: str) -> None:
    rig.progress.doing = "preparing both releases and the guest"
    image = await asyncio.to_thread(linux.ensure_image)
    new = await asyncio.to_thread(current_environment, rig.data / "new")
    rig.use_python(await asyncio.to_thread(previous_environment, rig.data / "old", release) / "bin" / "python")
    if os.environ.get("PLASMA_ACCELERATOR") == "tcg":
        for host in NAMES:  # Release 0.2.0 ignores the variable, and can choose a nested KVM that does not boot Linux.
            await rig.machines.shell(host, "[ ! -e /dev/kvm ] || mount --bind /dev/null /dev/kvm")
    await rig.init_and_join(rig.roles_flag)
    await rig.plasma("h1", "image", "import", image, "--as", "guest")
    for vm in _VMS:
        await rig.plasma("h1", "vm", "launch", "guest", vm, "--memory", "128MiB")
    await _until_committing(rig)

    for host in NAMES:
        await rig.until_protected()
        rig.progress.doing, began_s = f"upgrading {host}", time.monotonic()
        await rig.plasma(host, "upgrade", "--to", new, "--steady", "3s")
        rig.measure("upgrade_ms", began_s)
        runs = (rig.data / host / "server" / "release").resolve()
        rig.observe("upgraded", f"{host} runs the {runs.name} release", ok=runs == new.resolve())
        await _until_committing(rig)

    rig.use_python(new / "bin" / "python")
    await rig.plasma("h1", "cluster", "close")
    for machine in await rig.ask("h1", "cluster", "members"):
        rig.observe("upgraded", f"{machine['name']} has closed its ports", ok=machine["status"]["closed"])
    await _until_committing(rig)
    await rig.until_protected()
    for vm in _VMS:
        await rig.plasma("h1", "vm", "stop", vm)
        boots = {commit.boot for commit in _commits(rig, vm)}
        rig.observe("no-restart", f"{vm} has booted {len(boots)} times", ok=len(boots) == 1)
        for file in await rig.current_replicas(vm):
            disk, commits = await asyncio.to_thread(linux.inspect_disk, file), _commits(rig, vm)
            sound = disk.fsck_ok and disk.integrity == "ok"
            rig.observe("disks-sound", f"{vm}: e2fsck {disk.fsck_ok}, SQLite {disk.integrity}", ok=sound)
            rig.count_writes(f"transactions of {vm}", len(commits), sum(not disk.contains(each) for each in commits))


def _commits(rig: ClusterRig, vm: str) -> list[linux.Commit]:
    return [each for log in rig.consoles(vm) for each in linux.parse_console(log) if isinstance(each, linux.Commit)]


async def _until_committing(rig: ClusterRig) -> None:
    before = {vm: len(_commits(rig, vm)) for vm in _VMS}

    async def commit() -> bool:
        return all(len(_commits(rig, vm)) > count for vm, count in before.items())

    await rig.until("all guests commit", commit)
