"""The steps that take three machines from the previous release to this one under load.

As with the Debian package, each machine's `plasma` command is that of its accepted release. The previous
release's `plasma cluster upgrade` therefore begins the upgrade, as it does for a user who follows the manual.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from plasmacloud.base import store_keys
from plasmacloud.base.errors import ExitCode
from plasmacloud.base.release_levels import LEVEL, PREVIOUS_LEVEL
from plasmacloud.guests import linux
from plasmacloud.lab.targets.cluster.releases import (
    PACKAGED_RELEASE,
    current_environment,
    current_package,
    previous_environment,
)
from plasmacloud.lab.targets.cluster.rig import NAMES, ClusterRig
from plasmacloud.lab.targets.cluster.upgrade.stored_data import ARCHIVE_VM, StoredData
from plasmacloud.lab.targets.cluster.upgrade.workload import VMS, Workload

"""The behaviour of a cluster that the previous release has created."""

_SETTINGS: Final = (("cluster", "failover", "show"), ("cluster", "migration", "show"))
"""The commands that show the settings which an upgrade must keep."""
_MIGRATION: Final = store_keys.RELEASE + "migrations/shared-images"
"""The key that records a migration which waits for the new release level."""


async def drive_plain_upgrade(rig: ClusterRig) -> None:
    """Upgrade each machine once, without faults."""
    async with _previous_cluster(rig) as load:
        for host in NAMES:
            await _switch(rig, load, host, "new")
        await _finish(rig, load)
        await load.audit(restarted=())


async def drive_upgrade(rig: ClusterRig) -> None:
    """Upgrade with one command and a trial period. The command is killed, and a machine loses power and goes back."""
    rig.track_writes("store", "pool", "objects", "metrics", hosts=("h2",))
    package = await asyncio.to_thread(current_package, rig.data.resolve() / "package")
    async with _previous_cluster(rig) as load:
        stored = StoredData(rig)
        await stored.create(_environment(rig, "old") / "bin" / "python")
        await rig.plasma("h1", "cluster", "level", "--hold")
        command = await rig.start_upgrade("h3", package, log="upgrade-killed.log")
        for line in ("upgrading h1", "h1: starting", "was accepted", "h2: draining"):
            await rig.until_logged(command, line)
        command.kill()
        log = rig.server("h2").plan.run_dir / "upgrade.log"
        await rig.until("h2 finishes by itself", lambda: asyncio.to_thread(lambda: "h2 runs" in log.read_text()))
        await _expect_level(rig, PREVIOUS_LEVEL, "before h3 is upgraded")

        await rig.until_protected()
        victims = [vm for vm in (*VMS, ARCHIVE_VM) if (await rig.ask("h1", "vm", "show", vm))["host"] == "h2"]
        rig.observe("no-restart", f"h2 loses power with these guests: {', '.join(victims)}", ok="db2" in victims)
        await rig.cut_power("h2")
        await load.until_writing()
        await rig.boot("h2")
        await _resume(rig, load, package, "h3")
        await _expect_level(rig, PREVIOUS_LEVEL, "while it is held")

        await load.place("db2")
        await _switch(rig, load, "h2", "old")
        await rig.plasma("h1", "cluster", "level", "--release")
        await _expect_level(rig, PREVIOUS_LEVEL, "after h2 has gone back")
        await _resume(rig, load, package, "h2")
        await _finish(rig, load)
        await load.audit(restarted=victims)
        await stored.audit(_environment(rig, "new"), restarted=victims)


@contextlib.asynccontextmanager
async def _previous_cluster(rig: ClusterRig) -> AsyncIterator[Workload]:
    rig.progress.doing = "preparing both releases and the guest"
    image = await asyncio.to_thread(linux.ensure_image)
    await asyncio.to_thread(current_environment, _environment(rig, "new"))
    old = await asyncio.to_thread(previous_environment, _environment(rig, "old"))
    for host in NAMES:
        rig.use_python(host, old / "bin" / "python")
    await rig.init_and_join(rig.roles_flag)
    load = Workload(rig)
    try:
        await load.start(image)
        await load.until_writing()
        settings = {words: await rig.ask("h1", *words) for words in _SETTINGS}
        yield load
        for words, before in settings.items():
            after = await rig.ask("h1", *words)
            rig.observe("upgraded", f"`{' '.join(words)}` was {before}, is {after}", ok=before.items() <= after.items())
    finally:
        load.stop_writers()


async def _switch(rig: ClusterRig, load: Workload, host: str, release: str) -> None:
    """Take a machine to the ``new`` or the ``old`` release with one command, and check all its processes."""
    environment = _environment(rig, release)
    await rig.until_protected()
    rig.progress.doing, began_s = f"taking {host} to the {release} release", time.monotonic()
    target = ("--to", str(environment)) if release == "new" else ("--back",)
    await rig.plasma(host, "cluster", "upgrade-machine", *target, "--steady", "3s")
    rig.measure("upgrade_ms", began_s)
    await rig.expect_release(host, environment)
    await load.until_writing()


async def _resume(rig: ClusterRig, load: Workload, package: Path, remaining: str) -> None:
    """Repeat `plasma cluster upgrade`, which must take only the remaining machine down."""
    await rig.until_protected()
    began_s = time.monotonic()
    output = await rig.finish_upgrade(await rig.start_upgrade("h3", package, log=f"upgrade-{remaining}.log"))
    rig.measure("upgrade_ms", began_s)
    taken = [host for host in NAMES if f"upgrading {host}" in output]
    rig.observe("upgraded", f"the repeated command upgrades {', '.join(taken)}", ok=taken == [remaining])
    for host in NAMES:
        await rig.expect_release(host, rig.data.resolve() / host / "releases" / PACKAGED_RELEASE)
    await load.until_writing()


async def _finish(rig: ClusterRig, load: Workload) -> None:
    await rig.until_level_rises("h1")

    async def has_migrated() -> bool:
        return _MIGRATION in await rig.plasma("h1", "kv", "get", "--prefix", _MIGRATION, "--keys-only")

    await rig.until("the store is migrated", has_migrated)
    status, output = await rig.run("h3", "cluster", "upgrade-machine", "--back")
    is_refused = status == ExitCode.NOT_EXECUTED and f"release level {LEVEL}" in output
    rig.observe("upgraded", f"going back at level {LEVEL} exits with {status}", ok=is_refused)
    await load.until_writing()
    await rig.until_protected()


async def _expect_level(rig: ClusterRig, expected: int, when: str) -> None:
    level = (await rig.ask("h1", "cluster", "level"))["level"]
    rig.observe("upgraded", f"the release level is {level} {when}", ok=level == expected)


def _environment(rig: ClusterRig, release: str) -> Path:
    return rig.data.resolve() / release
