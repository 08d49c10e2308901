"""LightningStor scenarios for operator mistakes: lost metadata, a restored store and a disk that is not mounted."""

import asyncio
import os
import shutil
import time
from collections.abc import Mapping
from pathlib import Path
from typing import ClassVar

from plasmacloud.lab.engine.checks import (
    Case,
    check_completed,
    check_fault_landed,
    check_traffic,
    data_checks,
    write_latencies_ms,
)
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.engine.workload import KEY_PREFIX
from plasmacloud.lab.faults.process import kill
from plasmacloud.lab.scenarios.base import Scenario
from plasmacloud.lab.scenarios.failover import start_under_load
from plasmacloud.lab.targets.data_services.scenarios import observations, operate, wait_for_gauge
from plasmacloud.verify.checks import Check
from plasmacloud.verify.events import Observed

_EXIT_S = 120.0


class _Mistake(Scenario):
    """Runs `mistake` under load in each trial, and then reads back every acknowledged write."""

    only_on = "lightningstor"
    default_trials = 2
    thresholds: ClassVar[Mapping[str, float]] = {}

    async def drive(self, rig: Rig) -> None:
        await start_under_load(rig)
        for number in range(1, rig.plan.trials + 1):
            await rig.caught_up()
            await rig.begin_trial(number)
            await self.mistake(rig)
            await rig.require_writes(time.monotonic_ns(), "after the recovery")
            await rig.finish_trial()
            await rig.end_trial()
        await rig.finish(KEY_PREFIX)

    async def mistake(self, rig: Rig) -> None:
        raise NotImplementedError

    def judge(self, case: Case) -> list[Check]:
        ran = check_fault_landed(case), check_traffic(case), check_completed(case, case.plan.trials)
        return [*observations(case), *data_checks(case), *ran]

    def distributions(self, case: Case) -> dict[str, list[float]]:
        return {"write_ms": write_latencies_ms(case)}


class S3MetadataLoss(_Mistake):
    """Kills all machines during uploads, and empties the store on each."""

    name = "s3-metadata-loss"
    must_hold = "the metadata store is wiped: the loss is reported, and a rebuild returns every acknowledged object"

    async def mistake(self, rig: Rig) -> None:
        await _replace_stores(rig, restore=False)


class S3StoreRestore(_Mistake):
    """Copies the stopped stores, lets uploads continue, and then puts the copies back."""

    name = "s3-store-restore"
    must_hold = "the store is restored from an older copy: that is reported, and a rebuild returns the newer objects"

    async def mistake(self, rig: Rig) -> None:
        fault = kill(*rig.cluster.names)
        await fault.inject(rig)
        for store in _stores(rig):
            await asyncio.to_thread(shutil.copytree, store, store.with_name("backup"))
        await fault.undo(rig)
        await rig.caught_up()
        await rig.traffic(rig.plan.min_traffic)
        await _replace_stores(rig, restore=True)


class S3MissingMount(_Mistake):
    """Restarts one machine with an empty directory in place of its disk, and then with the disk."""

    name = "s3-missing-mount"
    must_hold = "a server starts before its disk is mounted: it formats nothing, and rejoins once the disk is back"

    async def mistake(self, rig: Rig) -> None:
        node = rig.cluster[rig.cluster.names[rig.trial % len(rig.cluster.names)]]
        path, fault = node.spec.data_dir / "data", kill(node.spec.name)
        await fault.inject(rig)
        disk = path.rename(path.with_name("unmounted"))
        path.mkdir()
        rig.ended_pids.add(rig.start_node(node.spec.name))
        status = await node.process.wait_async(_EXIT_S)
        written = await asyncio.to_thread(os.listdir, path)
        text = f"{node.spec.name} exited with status {status} and left {len(written)} files in the mount point"
        rig.record(Observed, what="mount-point-untouched", ok=status != 0 and not written, text=text)
        await asyncio.to_thread(shutil.rmtree, path)
        disk.rename(path)
        await fault.undo(rig)


async def _replace_stores(rig: Rig, *, restore: bool) -> None:
    fault = kill(*rig.cluster.names)
    await fault.inject(rig)
    rig.workload.pause()
    for store in _stores(rig):
        await asyncio.to_thread(shutil.rmtree, store)
        if restore:
            store.with_name("backup").rename(store)
    await fault.undo(rig)
    name = await wait_for_gauge(rig, "needs_rebuild", lambda needed: needed == 1)
    rig.record(Observed, what="rebuild-requested", ok=True, text=f"reported by {name}")
    await operate(rig, "rebuild")
    rig.workload.resume()


def _stores(rig: Rig) -> list[Path]:
    return [rig.cluster[name].spec.data_dir / "store" for name in rig.cluster.names]
