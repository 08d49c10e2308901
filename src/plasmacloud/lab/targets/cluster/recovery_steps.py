"""The steps of ``disaster-recovery``: all machines and disks are destroyed, and rebuilt from a backup and its key.

The destination is wiped too, so the backup is a copy that was pulled from it.
"""

import asyncio
import json
import secrets
import shutil
import time
from typing import Any

from plasmacloud.guests.ticker import RING_SECTORS, find_flaws, read_disk
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.cluster import slow_guest, workloads
from plasmacloud.lab.targets.cluster.rig import NAMES, ClusterRig
from plasmacloud.lab.targets.cluster.workloads import OBJECTS, printed_ticks, until_ticking

_SAMPLES = 50


async def drive_recovery(rig: ClusterRig) -> None:
    place, key = rig.data / "nas", ("--key-file", rig.data / "backup.key")
    await rig.start_cluster()
    await _populate(rig)
    await rig.plasma("h1", "backup", "key", key[1])
    before = await _describe(rig)

    rig.progress.doing = "backing up"
    for host in NAMES[1:]:
        await rig.plasma(host, "backup", "run", place, *key, "--store-only", "--machine", host)
    await rig.plasma("h1", "backup", "run", place, *key, "--machine", "h1")
    printed, backed_up_s = printed_ticks(rig, "db"), time.monotonic()
    await rig.plasma("h1", "backup", "run", place, *key, "--machine", "h1", "--vms", "db")
    await rig.plasma("h1", "backup", "status")
    await rig.plasma("h1", "backup", "copy", place, vault := rig.data / "vault")

    rig.progress.doing = "destroying everything"
    await rig.power_cycle(wipe=True)
    rig.measure("rpo_ms", backed_up_s)
    await asyncio.to_thread(shutil.rmtree, place)
    left = sorted(entry.name for entry in rig.data.glob("h?"))
    rig.observe("destroyed", f"{len(left)} machines have any file left", ok=not left)

    began_s = time.monotonic()
    await rig.init_and_join(("--from-backup", vault, *key), ("--disks-lost",))
    await rig.plasma("h1", "iam", "review", "--accept")
    rig.progress.doing = "restoring"
    await rig.plasma("h1", "backup", "restore-all", vault, *key)
    await until_ticking(rig, "db")
    rig.measure("rto_ms", began_s)
    resumed_after = min(tick.counter for tick in printed_ticks(rig, "db")) - 1
    await rig.plasma("h1", "backup", "resume", "--yes")

    await rig.until_protected()
    after = await _describe(rig)
    for what, value in before.items():
        same = after[what] == value
        rig.observe("restored", f"{what}: {'as before' if same else f'{after[what]}, was {value}'}", ok=same)
    await rig.plasma("h1", "vm", "stop", "db")
    for file in await rig.current_replicas("db"):
        log = read_disk(file)
        # Within a minute the guest overwrites its ring, and then only its console shows what was restored.
        overwritten = resumed_after if len(log.ring) == RING_SECTORS else 0
        first_boot_end = max((tick.counter for tick in log.ring if tick.boot == 1), default=overwritten)
        lost = sum(tick.counter > first_boot_end for tick in printed)
        rig.count_writes("ticks before the backup", len(printed), lost + len(find_flaws(log)))
    rig.count_writes("objects", OBJECTS, int(await _objects(rig, "check")))
    series = (await rig.ask("h1", "flaredb", "query", "lab_count[1d]", "--tenant", "shop"))["result"]
    rig.count_writes("samples", _SAMPLES, _SAMPLES - sum(len(each["values"]) for each in series))


async def _populate(rig: ClusterRig) -> None:
    rig.progress.doing = "creating VMs, objects and metrics"
    for host in NAMES:
        text = rig.config(host).read_text()
        rig.config(host).write_text(text.replace("[host]\n", f'[host]\nstop-timeout = "3{host[1]}s"\n'))
    (image := rig.data / "image.raw").write_bytes(slow_guest.IMAGE)
    (password := rig.data / "password").write_text(secrets.token_urlsafe(18))
    (samples := rig.data / "samples.txt").write_text(
        "".join(f"lab count={number} {time.time_ns() - number * 10**9}\n" for number in range(_SAMPLES))
    )
    await rig.plasma("h1", "image", "import", image, "--as", "golden", "--no-cloud-init")
    await rig.plasma("h1", "iam", "init", "ann", "--again", "--new-password-file", password)
    await rig.plasma("h1", "network", "create", "lan", "--subnet", "10.9.0.0/24", "--backend", "socket")
    await rig.plasma("h1", "vm", "create", "ticker", "unused", "--network", "lan", "--stopped")
    await rig.plasma("h1", "vm", "create", "ticker", "db", "--network", "lan")
    (rig.data / "s3-keys").write_text(await rig.plasma("h1", "s3", "user", "create", "ann"))
    keys = [line for line in (rig.data / "s3-keys").read_text().splitlines() if line.startswith("export ")]
    (rig.data / "s3-keys").write_text("\n".join(keys))
    await rig.plasma("h1", "s3", "bucket", "create", "photos", "--owner", "ann")
    await rig.plasma("h1", "flaredb", "tenant", "create", "shop")
    await rig.until_protected()
    await _objects(rig, "write")
    await rig.plasma("h1", "flaredb", "import", samples, "--tenant", "shop")


async def _objects(rig: ClusterRig, verb: str) -> str:
    status, output = await rig.run_module("h1", workloads.__name__, verb, rig.data / "s3-keys", "photos")
    if status:
        raise WaitTimeout(f"cannot {verb} objects: {output.strip()[-500:]}")
    return output


async def _describe(rig: ClusterRig) -> dict[str, Any]:
    """Return what must be the same after the recovery."""
    vms = {name: await rig.ask("h1", "vm", "show", name) for name in ("db", "unused")}
    users = await rig.plasma("h1", "kv", "get", "--prefix", "/plasmacloud/iam/v1/public/users/", "--print-value-only")
    return {
        "the CA": [(rig.config(host).parent / "pki" / "ca.crt").read_bytes() for host in NAMES],
        "machine settings": [rig.config(host).read_text().partition("[host]")[2] for host in NAMES],
        "VM identities and states": {name: (vm["uuid"], vm["state"]) for name, vm in vms.items()},
        "addresses": {name: (each["address"], each["mac"]) for name, each in await _members(rig)},
        "networks": await rig.plasma("h1", "network", "export"),
        # The review of access gives each user a new epoch, which ends their sessions.
        "users": [json.loads(user) | {"epoch": ""} for user in users.splitlines()],
        "images": [
            file.read_bytes() == slow_guest.IMAGE
            for file in rig.data.glob("h?/pool/images/.stored/golden*/golden*")
            if file.suffix != ".crc"
        ],
    }


async def _members(rig: ClusterRig) -> list[tuple[str, Any]]:
    return list((await rig.ask("h1", "network", "show", "lan"))["members"].items())
