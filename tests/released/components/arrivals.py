"""A live restore that is half done, and three backups: one held by that restore, one by an operator, and one by nobody.

The restored VM has overwritten a block in each half. Without the map of arrived blocks, the backup would undo that.
"""

import time

from user_machine import Wrong, wait_for

from . import pages, pools, vms, volumes
from .common import WITHIN, lines, pick, same, sha
from .destinations import KEY, LINK, linked

PLACE, HALF = LINK / "nas", 1 << 19
FIRST, SECOND = lines("held by an operator", 2 * HALF), lines("being restored", 2 * HALF)
WRITES = {offset: lines(f"written at {offset}", pools.BLOCK) for offset in (3 * pools.BLOCK, HALF + 5 * pools.BLOCK)}
SCHEDULER = ["backup", "serve", "--to", PLACE, "--key-file", KEY, "--machine", "n1", "--store-only", "--every", "24h"]
STOPS_HALFWAY = f"""
import asyncio
from plasmacloud.backup.services.feeder import _END, _Transfer
async def copy_half(self):
    for volume in self._files:
        await self._copy(volume, 0, {HALF} if volume == "data" else _END)
    print("half done", flush=True)
    await asyncio.Event().wait()
_Transfer._copy_all = copy_half
"""


def backups(cloud, api):
    return [pick(each, "name", "holds") for each in cloud.json("vm", "backup", "list", "db", "--api", api)]


def make(cloud):
    with linked(cloud):
        api = pages.start(cloud)
        pools.wait_for_level(cloud)
        cloud.run("backup", "key", KEY)
        feeder = pools.patched(cloud, "backup", STOPS_HALFWAY, *SCHEDULER)
        vms.create(cloud, "ticker", "db", "--disk", 0, "--disk", f"{2 * HALF}B,name=data")
        vms.boot(cloud, "db", 1)
        for content in (FIRST, SECOND, b"3" * pools.BLOCK):
            volumes.overwrite(cloud, "db", "data", content)
            time.sleep(1)  # Backups are named after the second.
            wait_for("a backup", lambda: [cloud.run("vm", "backup", "create", "db", "--api", api)], feeder)
        cloud.run("vm", "stop", "db")
        *_, second, first = (each["name"] for each in backups(cloud, api))
        cloud.run("vm", "backup", "hold", "db", first, "--for", "30000d", "--reason", "evidence ✓", "--api", api)
        cloud.run("vm", "backup", "restore", "db", second, "--as", "copy", "--live", "--api", api)
        wait_for("half of the data has arrived", lambda: "half done" in feeder.log.read_text(), feeder)
        cloud.kill(feeder)
        pages.write(cloud, "copy", WRITES)
        cloud.run("vm", "stop", "copy", "--force")
        seen = backups(cloud, api)
        same([False, True, True], [bool(each["holds"]) for each in seen], ("the holds",))
        cloud.shut_down()
    stored = next(cloud.data.glob("pool/disks/copy-*@data.raw")).read_bytes()
    same(
        [sha(SECOND[HALF // 2 : HALF]), sha(bytes(HALF // 2))],
        [sha(stored[HALF // 2 : HALF]), sha(stored[-HALF // 2 :])],
    )
    return {"backups": seen, "modified_ns": pools.modification_times(cloud)}


def check(cloud, expected):
    pools.put_back(cloud, expected["modified_ns"])
    wanted = bytearray(SECOND)
    for offset, data in WRITES.items():
        wanted[offset : offset + len(data)] = data
    with linked(cloud):
        KEY.chmod(0o600)
        api = pages.start(cloud)
        same(expected["backups"], backups(cloud, api), ("the backups and their holds",))
        if cloud.attempt("vm", "export-disk", "copy", cloud.folder / "half.raw", "--disk", "data")[0] == 0:
            raise Wrong("a disk that is half restored is exported")
        cloud.run("vm", "backup", "create", "db", "--api", api)  # Users' backups and those of runs count separately.
        cloud.run("backup", "run", PLACE, "--vms", "db", "--key-file", KEY, "--keep", 1)
        held = [each for each in expected["backups"] if each["holds"]]
        same(held, backups(cloud, api)[2:], ("the older backups after a prune",))

        scheduler = cloud.service("backup", *SCHEDULER)
        data = wait_for("the restore ends", lambda: volumes.read(cloud, "copy", "--disk", "data"), scheduler)
        same(sha(wanted), sha(data), ("the restored volume",))
        wait_for(
            "only the operator's hold remains",
            lambda: [each for each in backups(cloud, api) if each["holds"]] == backups(cloud, api)[-1:],
        )
        same(sha(FIRST), pages.restored(cloud, api, "db", held[-1]["name"], "first"), ("the held backup",))
        cloud.run("vm", "start", "copy", "--within", WITHIN)
        cloud.shut_down()
    return "both holds survive a prune; the live restore ends, and keeps what the VM has written meanwhile"
