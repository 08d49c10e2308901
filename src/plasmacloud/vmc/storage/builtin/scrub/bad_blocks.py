"""Lists the bad blocks of a disk on its primary, and overwrites them as an operator has chosen."""

import itertools
from types import SimpleNamespace
from typing import Final

from plasmacloud.base.logging import get_logger
from plasmacloud.vmc.model.bad_blocks import DOUBTFUL, UNVERIFIED, BadBlocks, BadRange, Resolution
from plasmacloud.vmc.model.devices import ROOT_DISK
from plasmacloud.vmc.model.live_restores import ARRIVALS
from plasmacloud.vmc.model.scrubs import DataDamage
from plasmacloud.vmc.model.storage_records import Copies
from plasmacloud.vmc.storage.builtin.disk.disk import Disk
from plasmacloud.vmc.storage.builtin.engine.arrivals import Arrivals
from plasmacloud.vmc.storage.builtin.engine.link import Link
from plasmacloud.vmc.storage.builtin.engine.volume import Volume
from plasmacloud.vmc.storage.builtin.engine.volume_repair import read_local, read_secondaries
from plasmacloud.vmc.storage.builtin.files.provenance import Provenance
from plasmacloud.vmc.storage.builtin.replication.verification import mark_all
from plasmacloud.vmc.storage.builtin.scrub.disk_scrub import close_if_unused
from plasmacloud.vmc.storage.shared.block_crcs import CHUNK_BLOCKS
from plasmacloud.vmc.storage.shared.chunks import BLOCK_BYTES, joined
from plasmacloud.vmc.storage.shared.images.protocol import DiskNotHere, ImageRefused
from plasmacloud.vmc.storage.shared.workers import in_thread

_MAX_LISTED: Final = 1000

log = get_logger("pool")


async def examine(disk: Disk, copies: Copies, choice: Resolution | None) -> tuple[BadBlocks, list[DataDamage]]:
    """Apply the choice, and return the remaining blocks with their summaries. Raises `ImageRefused` and ``OSError``."""
    group, resolved, ranges = disk.replica.files.group, 0, list[BadRange]()
    volumes = {name or ROOT_DISK: volume for name, volume in group.volumes.items()}
    if choice and choice.server not in ("", *copies.complete):
        raise ImageRefused(f"{choice.server} has no in-sync replica", hint=f"choose {' or '.join(copies.complete)}")
    for name, volume in volumes.items():
        # Any other content of a live restore's map would let the backup overwrite the guest's writes.
        if (
            choice
            and name != ARRIVALS
            and (chosen := list(filter(choice.covers, await in_thread(_ranges, name, volume))))
        ):
            for offset in (at for each in chosen for at in range(each.offset, each.offset + each.length, BLOCK_BYTES)):
                resolved += await in_thread(_resolve, disk, copies, volume, offset, choice)
            await in_thread(group.flush_and_wait, volume)
            log.warning("an operator has resolved bad blocks", file=str(volume.path), action=choice.action)
        ranges += await in_thread(_ranges, name, volume)
        whole = BadRange(disk=name, offset=0, length=volume.size_bytes, state=UNVERIFIED)
        if volume.damage.provenance and choice and choice.covers(whole):
            await in_thread(
                mark_all, group, volume, check_connected(disk, copies, volume).values(), Provenance.ORIGINAL
            )
            log.warning("an operator has accepted unverified data", file=str(volume.path))
        elif volume.damage.provenance:
            ranges.append(whole)
    lost = await in_thread(_resolve_lost, arrivals, choice) if (arrivals := disk.replica.arrivals) else ([], 0)
    ranges, resolved = ranges + lost[0], resolved + lost[1]
    await close_if_unused(disk)
    report = BadBlocks(
        ranges=sorted(
            ranges, key=lambda each: (each.state != UNVERIFIED, each.state == DOUBTFUL, each.disk, each.offset)
        )[:_MAX_LISTED],
        servers=copies.complete,
        bad=sum(len(volume.damage.blocks) for volume in volumes.values()) + sum(map(_blocks_in, lost[0])),
        doubtful=sum(len(volume.damage.doubts) for volume in volumes.values()),
        unverified=sum(volume.damage.unverified_blocks for volume in volumes.values()),
        resolved=resolved,
    )
    return report, disk.damage()


def _resolve_lost(arrivals: Arrivals, choice: Resolution | None) -> tuple[list[BadRange], int]:
    """Zero the chosen blocks that a live restore cannot deliver. Return the other ones, and the number zeroed."""
    left, resolved = list[BadRange](), 0
    for name, ranges in arrivals.lost.items():
        for offset, length in arrivals.still_missing(name, ranges):
            lost = BadRange(disk=name or ROOT_DISK, offset=offset, length=length, state="damaged in the backup")
            if choice and choice.action == "zero" and choice.covers(lost):
                arrivals.fill(name, [(offset, length)], None)
                resolved += _blocks_in(lost)
            else:
                left.append(lost)
    return left, resolved


def _blocks_in(bad: BadRange) -> int:
    return -(-bad.length // BLOCK_BYTES)


def _ranges(name: str, volume: Volume) -> list[BadRange]:
    volume.file()
    blocks = [((DOUBTFUL, *sorted(doubt.witnesses)), block) for block, doubt in volume.damage.doubts.copy().items()]
    blocks += [((problem.value,), block) for block, (problem, _) in volume.damage.blocks.copy().items()]
    return [
        BadRange(disk=name, offset=offset, length=length, state=state[0], waits_for=state[1:])
        for state, alike in itertools.groupby(sorted(blocks), lambda each: each[0])
        for offset, length in joined((block * BLOCK_BYTES, BLOCK_BYTES) for _, block in alike)
    ]


def check_connected(disk: Disk, copies: Copies, volume: Volume) -> dict[str, Link]:
    """Return the links by server. Raises `ImageRefused` unless a write would reach all in-sync replicas."""
    links = {link.server: link for link in disk.replica.files.group.links(volume) if link.strict}
    if not disk.is_primary_in(None if copies.awaited else copies.term) or not links.keys() >= set(copies.synced):
        raise DiskNotHere(hint="its replicas are not connected")
    return links


def _resolve(disk: Disk, copies: Copies, volume: Volume, offset: int, choice: Resolution) -> bool:
    """Overwrite a block as a guest would, unless a replica can repair it or the chosen version is unreadable."""
    group, length = disk.replica.files.group, min(BLOCK_BYTES, volume.size_bytes - offset)
    chunk, index = divmod(block := offset // BLOCK_BYTES, CHUNK_BLOCKS)
    with group.lock:
        links = check_connected(disk, copies, volume)
        volume.read_blocks(offset, length)
        if block not in volume.damage.blocks and (choice.action == "zero" or block not in volume.damage.doubts):
            return False
        if choice.action == "zero":
            data: bytes | None = bytes(length)
        elif link := links.get(choice.server):
            copy = read_secondaries(volume, [link], chunk, cached=True).get(link)
            data = copy.blocks[index] if copy else None
        else:
            data = read_local(volume, chunk).blocks[index]
        return data is not None and not group.write(SimpleNamespace(closed=False), volume, offset, length, data, int)
