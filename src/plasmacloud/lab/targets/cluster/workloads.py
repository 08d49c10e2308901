"""What the cluster scenarios write, and how they read it back."""

import asyncio
import hashlib
import re
import sys
from collections.abc import Iterable
from pathlib import Path

from plasmacloud.guests.ticker import Tick, find_flaws, read_disk
from plasmacloud.lab.targets.cluster.rig import ClusterRig

OBJECTS = 20


def printed_ticks(rig: ClusterRig, vm: str) -> list[Tick]:
    """Return the ticks that a ticker guest has printed, and so has had acknowledged."""
    found = re.findall(rb"^T ?([0-9A-Fa-f]+)\r?\n", b"\n".join(rig.consoles(vm)), re.MULTILINE)
    return [Tick(int(counter, 16), 0) for counter in found]


async def until_ticking(rig: ClusterRig, vm: str) -> None:
    """Wait until a ticker guest prints a new tick."""
    before = {tick.counter for tick in printed_ticks(rig, vm)}

    async def ticks() -> bool:
        return bool({tick.counter for tick in printed_ticks(rig, vm)} - before)

    await rig.until(f"{vm} ticks", ticks)


async def check_ticks(rig: ClusterRig, vms: Iterable[str]) -> None:
    """Stop ticker guests, and check that their replicas have every acknowledged tick."""
    for vm in vms:
        await rig.plasma("h3", "vm", "stop", vm, "--force")
        printed = printed_ticks(rig, vm)
        for file in await rig.current_replicas(vm):
            rig.count_writes(f"ticks of {vm}", len(printed), len(find_flaws(read_disk(file), printed)))


async def _objects(verb: str, credentials: Path, bucket: str) -> None:
    """Upload objects, or print how many do not read back with their content and metadata."""
    from plasmacloud.common.s3_protocol.accounts import S3Path, find_account
    from plasmacloud.common.s3_protocol.client import S3Client, S3Failed

    wrong = 0
    async with S3Client(find_account(credentials)) as s3:
        for number in range(OBJECTS):
            path, body = S3Path(bucket, f"a b/{number}"), hashlib.shake_128(bytes([number])).digest(number**4)
            if verb == "write":
                await s3.ask("PUT", path, body, {"x-amz-meta-number": str(number), "x-amz-tagging": "kind=lab"})
                continue
            try:
                async with s3.open("GET", path) as answer:
                    found = await answer.read(), answer.headers.get("x-amz-meta-number")
                wrong += found != (body, str(number)) or b"lab" not in await s3.ask("GET", path, tagging="")
            except S3Failed:
                wrong += 1
    sys.stdout.write(f"{wrong}\n")


if __name__ == "__main__":  # on a machine, because the lab cannot reach the machines' addresses
    asyncio.run(_objects(sys.argv[1], Path(sys.argv[2]), sys.argv[3]))
