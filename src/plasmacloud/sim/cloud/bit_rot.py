"""Flips bits in replicas, and follows each flip until it is repaired.

A bit flips only in a block that is at rest and that another in-sync replica has, so an intact copy always exists.
It may be lost only as the manual says: a crash makes the block doubtful, and no intact replica is in sync either at
that crash or when the block is next read.
"""

import math
import random
from typing import NamedTuple

from plasmacloud.sim.cloud.cloud import Cloud
from plasmacloud.sim.cloud.oracle import AREAS, BLOCK_BYTES
from plasmacloud.sim.cloud.storage import StorageServer
from plasmacloud.sim.cloud.storage_steps import replicas

_AT_REST_S = 12.0
_RECOVERY_S = 40.0


class _Flip(NamedTuple):
    server: StorageServer
    disk: str
    block: int
    page: bytes
    at_s: float

    def is_on(self, server: StorageServer) -> bool:
        return (file := server.volume(self.disk)) is not None and file.cached.pages.get(self.block) == self.page


class BitRot:
    def __init__(self, cloud: Cloud) -> None:
        self._cloud = cloud
        self._flips: list[_Flip] = []
        self._alone_since_s: dict[_Flip, float] = {}

    def flip(self, rng: random.Random) -> str:
        now_s = self._cloud.kernel.world.now_s
        candidates = [
            (server, disk, oracle, offset)
            for disk, oracle, servers in replicas(self._cloud)
            for start, length in AREAS
            for offset in range(start, start + length - BLOCK_BYTES + 1, BLOCK_BYTES)
            if len(servers) > 1 and offset // BLOCK_BYTES not in oracle.damaged
            if oracle.flushed_s(offset, BLOCK_BYTES) < now_s - _AT_REST_S
            for server in servers
        ]
        rng.shuffle(candidates)
        for server, disk, oracle, offset in candidates:
            file, block = server.volume(disk), offset // BLOCK_BYTES
            intact = file.cached.read(offset, BLOCK_BYTES) if file else b""
            if file and any(intact) and file.flip_bit(offset + rng.randrange(BLOCK_BYTES), rng.randrange(8)):
                oracle.damaged.add(block)
                self._flips.append(_Flip(server, disk, block, file.cached.pages[block], now_s))
                self.observe()
                return f"block {block} of {oracle.name} on {server.name}"
        return "no block is at rest on two replicas"

    def observe(self) -> None:
        """Tell the oracles which flips a crash has made doubtful while no intact replica is in sync."""
        now_s = self._cloud.kernel.world.now_s
        for disk, oracle, servers in replicas(self._cloud) if self._flips else ():
            for flip in (each for each in self._flips if each.disk == disk):
                if not all(map(flip.is_on, servers)):
                    if self._alone_since_s.pop(flip, None) and flip.block in oracle.doubtful_until_s:
                        oracle.doubtful_until_s[flip.block] = now_s
                    continue
                since_s = self._alone_since_s.setdefault(flip, now_s)
                if flip.server.crashed_s > flip.at_s - _RECOVERY_S:
                    self._cloud.note("doubt-without-witness")
                    oracle.doubtful_until_s[flip.block] = math.inf
                if flip.server.crashed_s >= since_s:
                    oracle.lost.add(flip.block)

    def unrepaired(self) -> str:
        """Describe damage that an in-sync replica still has, if there is any."""
        damaged = (
            (flip, server)
            for disk, oracle, servers in replicas(self._cloud)
            for flip in self._flips
            for server in servers
            if flip.disk == disk and flip.block not in oracle.lost and flip.is_on(server)
        )
        return next((f"block {it.block} of {it.disk} is damaged on {server.name}" for it, server in damaged), "")
