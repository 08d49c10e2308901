"""Damages replicas and the files beside them, and follows each damaged block until it is repaired.

Damage hits only blocks at rest, but guests may write to them afterwards. No read may return a damaged byte, except as
the manual says: a crash or an I/O error makes the block doubtful, and no intact replica is in sync either then or when
the block is next used, or the other replicas have crashed after a write to it too.
The last in-sync replica may also serve damage once it has lost its checksums, but no replica that has the verified
original may then be overwritten. A read may fail permanently only if the block is *ruined*, because no
replica can repair it.
"""

import math
import random
from collections.abc import Set
from typing import NamedTuple

from plasmacloud.sim.cloud.cloud import Cloud
from plasmacloud.sim.cloud.oracle import BLOCK_BYTES, DiskOracle, locate
from plasmacloud.sim.cloud.storage import StorageServer
from plasmacloud.sim.cloud.storage_steps import choose_server, replicas
from plasmacloud.sim.kernel.drive import PAGE_BYTES, Inode
from plasmacloud.sim.runtime.disk import SECTOR_BYTES
from plasmacloud.sim.violation import Violation
from plasmacloud.vmc.storage.builtin.files.crc_file import crc_position
from plasmacloud.vmc.storage.shared.block_crcs import CRC_BYTES

FLIPPED_BIT, BAD_SECTOR, FLIPPED_CRC = "a flipped bit", "a bad sector", "a flipped CRC"
_AT_REST_S = 12.0
_RECOVERY_S = 40.0
_UNNOTICED_S = 1.0


def _file(server: StorageServer, disk: str, volume: str, suffix: str = "") -> Inode | None:
    if not suffix:
        return server.volume(disk, volume)
    place = server.sidecar(disk, volume, suffix)
    return place[0].entries[place[1]] if place else None


def _content(server: StorageServer, disk: str, block: int) -> bytes:
    volume, offset = locate(block * BLOCK_BYTES)
    file = server.volume(disk, volume)
    return b"" if file is None or file.is_unreadable(offset) else file.cached.read(offset, BLOCK_BYTES)


class _Defect(NamedTuple):
    """A defect of a block, and the ``garbled`` bytes that show it at an ``offset`` of the data or the checksums."""

    kind: str
    server: StorageServer
    disk: str
    block: int
    offset: int
    garbled: bytes
    at_s: float

    def file(self, server: StorageServer) -> Inode | None:
        return _file(server, self.disk, locate(self.block * BLOCK_BYTES)[0], ".crc" * (self.kind == FLIPPED_CRC))

    def is_on(self, server: StorageServer) -> bool:
        if (file := self.file(server)) is None:
            return False
        if self.kind == BAD_SECTOR:
            return file.is_unreadable(self.offset)
        return file.cached.read(self.offset, len(self.garbled)) == self.garbled


def _witnesses_have_just_crashed(defect: _Defect, servers: list[StorageServer], now_s: float) -> bool:
    """Return whether a doubtful block has no witness, although the record still calls the crashed ones in sync."""
    is_doubtful = defect.server.restarted_s > defect.at_s - _RECOVERY_S and defect.is_on(defect.server)
    return is_doubtful and all(it is defect.server or it.crashed_s > now_s - _UNNOTICED_S for it in servers)


class Damage:
    def __init__(self, cloud: Cloud) -> None:
        self._cloud = cloud
        self._defects: dict[tuple[str, int], list[_Defect]] = {}  # by disk and block
        self._alone_since_s: dict[tuple[str, int], float] = {}
        self._originals: dict[tuple[str, int], bytes] = {}
        self._holders: dict[tuple[str, int], set[StorageServer]] = {}  # of the originals of unverified blocks

    def inflict(self, kind: str, rng: random.Random, *, on_all: bool = False) -> str:
        """Damage a block on one in-sync replica, which may be the only one, or on all of them."""
        now_s = self._cloud.kernel.world.now_s
        candidates = [
            (servers, disk, oracle, address // BLOCK_BYTES)
            for disk, oracle, servers in replicas(self._cloud)
            for start, length in oracle.areas
            for address in range(start, start + length - BLOCK_BYTES + 1, BLOCK_BYTES)
            if address // BLOCK_BYTES not in oracle.damaged
            if oracle.flushed_s(address, BLOCK_BYTES) < now_s - _AT_REST_S
        ]
        rng.shuffle(candidates)
        for servers, disk, oracle, block in candidates:
            chosen = servers if on_all else [rng.choice(servers)]
            self._originals[disk, block] = _content(chosen[0], disk, block)
            if defects := list(filter(None, [self._damage(kind, server, disk, block, rng) for server in chosen])):
                oracle.damaged.add(block)
                self._defects[disk, block] = defects
                self.observe()
                return f"block {block} of {oracle.name} on {' and '.join(it.server.name for it in defects)}"
        return "no block is at rest"

    def _damage(self, kind: str, server: StorageServer, disk: str, block: int, rng: random.Random) -> _Defect | None:
        volume, offset = locate(block * BLOCK_BYTES)
        if not ((data := server.volume(disk, volume)) and any(data.cached.read(offset, BLOCK_BYTES))):
            return None
        offset, length = offset + rng.randrange(0, BLOCK_BYTES, SECTOR_BYTES), SECTOR_BYTES
        if kind == FLIPPED_CRC:
            offset, length = crc_position(offset - offset % BLOCK_BYTES), CRC_BYTES
        defect = _Defect(kind, server, disk, block, offset, b"", self._cloud.kernel.world.now_s)
        bit = None if kind == BAD_SECTOR else rng.randrange(8)
        if (file := defect.file(server)) and file.damage(offset + rng.randrange(length), bit):
            return defect._replace(garbled=file.cached.read(offset, length))
        return None

    def damage_side_file(self, suffix: str, rng: random.Random, *, is_unreadable: bool = False) -> str:
        """Flip a set bit anywhere in a change log or a checksum file, or make its page unreadable."""
        server = choose_server(self._cloud, rng)
        for disk, oracle, _ in replicas(self._cloud):
            if (file := _file(server, disk, rng.choice(oracle.volumes), suffix)) and file.cached.pages:
                number, page = rng.choice(sorted(file.cached.pages.items()))
                bits = [(at, bit) for at, byte in enumerate(page) if byte for bit in range(8) if byte >> bit & 1]
                at, bit = rng.choice(bits or [(0, 0)])
                if file.damage(offset := number * PAGE_BYTES + at, None if is_unreadable else bit):
                    self._cloud.note(f"{'unreadable' if is_unreadable else 'flipped'}{suffix}")
                    return f"offset {offset} of {disk}{suffix} on {server.name}"
        return "no such file is at rest"

    def observe(self) -> None:
        """Tell the oracles what has happened to the damaged blocks that no in-sync replica has intact."""
        now_s = self._cloud.kernel.world.now_s
        for disk, oracle, servers in replicas(self._cloud) if self._defects else ():
            for block, defects in self._of(disk, oracle.damaged):
                for it in (each for each in defects if each.kind == BAD_SECTOR):
                    if oracle.was_written(block, max(it.at_s, now_s - _RECOVERY_S), now_s):
                        it.server.crashed_s = now_s  # A write to a part of the block ends with an I/O error.
                if self._has_doubtful_witness(oracle, defects[0]):
                    oracle.lost.add(block)
                is_sole = {it.server for it in defects}.issuperset(servers)
                self._observe_unverified(oracle, defects, servers)
                if is_sole and oracle.was_written(block, defects[0].at_s, now_s):
                    oracle.ruined.add(block)  # It stays bad even if the write has replaced just the damaged sector.
                if all(any(it.is_on(server) for it in defects) for server in servers):
                    self._observe_alone(oracle, defects, self._alone_since_s.setdefault((disk, block), now_s))
                elif self._alone_since_s.pop((disk, block), None) and block in oracle.doubtful_until_s:
                    oracle.doubtful_until_s[block] = now_s
                elif _witnesses_have_just_crashed(defects[0], servers, now_s):
                    oracle.doubtful_until_s[block] = now_s + _UNNOTICED_S

    def _observe_unverified(self, oracle: DiskOracle, defects: list[_Defect], in_sync: list[StorageServer]) -> None:
        """Check that the original of a block survives if derived checksums approve its damage on the last replica."""
        _, _, disk, block, _, _, at_s = defects[0]
        is_approved = len(in_sync) == 1 and in_sync[0].has_lost_checksums(disk)
        is_approved &= block in oracle.ruined or any(it.is_on(in_sync[0]) for it in defects)
        if block in oracle.abandoned or not (is_approved or block in oracle.unverified):
            return
        original, holders = self._originals[disk, block], self._holders.get((disk, block))
        having = {it for it in self._cloud.servers if _content(it, disk, block) == original}
        if block in oracle.lost:
            if having:  # A crash has excused the damage, but an operator may still have to choose a copy.
                oracle.ruined.add(block)
            return
        holders = {it for it in (having if holders is None else holders) if it.has_own_checksums(disk)}
        if not holders or oracle.was_written(block, at_s, math.inf):
            oracle.lost.add(block)  # No replica has a verified copy of this version.
        elif not having:
            raise Violation("verified-data-kept", f"unverified data has replaced block {block} of {oracle.name}")
        else:
            self._cloud.note("damage-unverified")
            self._holders[disk, block] = holders
            oracle.unverified.add(block)
            oracle.ruined.add(block)  # An operator may have to choose.

    def _of(self, disk: str, blocks: Set[int]) -> list[tuple[int, list[_Defect]]]:
        """Return the defects of these blocks. Another site may have inflicted some, because it shares the oracle."""
        return [(block, self._defects[disk, block]) for block in sorted(blocks) if (disk, block) in self._defects]

    def _has_doubtful_witness(self, oracle: DiskOracle, defect: _Defect) -> bool:
        """Return whether a write to part of the block may have left its intact copies with stale checksums too."""
        others_s = max((it.crashed_s for it in self._cloud.servers if it is not defect.server), default=-math.inf)
        return defect.server.crashed_s > defect.at_s and oracle.was_written(defect.block, defect.at_s, others_s)

    def _observe_alone(self, oracle: DiskOracle, defects: list[_Defect], since_s: float) -> None:
        kind, _, _, block, _, _, at_s = defects[0]
        is_written = oracle.was_written(block, at_s, math.inf)
        # An outdated replica provably has the original only of a block with a flipped bit and no later write.
        if is_written or kind != FLIPPED_BIT or since_s == at_s:
            self._cloud.note("block-ruined")
            oracle.ruined.add(block)
        crashed_s = max(it.server.crashed_s for it in defects)
        if max(crashed_s, *(it.server.restarted_s for it in defects)) > at_s - _RECOVERY_S:
            self._cloud.note("doubt-without-witness")
            oracle.doubtful_until_s[block] = math.inf
            if crashed_s >= since_s or block in oracle.ruined:
                oracle.lost.add(block)

    def unrepaired(self) -> str:
        """Describe damage that an in-sync replica still has although it could be repaired, if there is any."""
        damaged = (
            f"block {block} of {disk} has {defect.kind} on {server.name}"
            for disk, oracle, servers in replicas(self._cloud)
            for block, defects in self._of(disk, oracle.damaged - oracle.lost - oracle.ruined - oracle.abandoned)
            if locate(block * BLOCK_BYTES)[0] in oracle.volumes
            for defect in defects
            for server in servers
            if defect.is_on(server)
        )
        return next(damaged, "")
