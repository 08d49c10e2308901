"""Silent media corruption: the disk returns data other than what was written.

In the log, only detectable corruption is injected, before the last group that is known to be complete. An acknowledged
record that is corrupted at the very end looks exactly like a write torn by a power loss, and is truncated as one. No
log can distinguish the two on its own, so such a run would prove nothing.
"""

from pathlib import Path

from plasmacloud.raft_storage.wal_format import BLOCK_BYTES, GROUP_MAGIC
from plasmacloud.sim.node import Node
from plasmacloud.sim.runtime.disk import SECTOR_BYTES, Inode
from plasmacloud.sim.runtime.store import Tables, damage

_LOG = Path("/data/wal")
_MEMORY = Path("/data/peers.json")
_STATE = Path("/data/state/data.mdb")
_LAST = 4


def _sectors(node: Node) -> list[tuple[Inode, int]]:
    """Return the segment and offset of each log sector that is followed by a complete group or another segment.

    Half of the time only the last few are returned, because earlier entries are also in the applied state, which would
    reveal the damage.
    """
    segments = [inode for path, inode in node.disk.inodes(_LOG) if path.suffix == ".wal"]
    sectors = [
        (inode, offset)
        for inode in segments
        for offset in range(0, len(inode.durable) if inode is not segments[-1] else _middle(inode), SECTOR_BYTES)
        if any(inode.durable[offset : offset + SECTOR_BYTES])
    ]
    return sectors[-_LAST:] if node.rng.randrange(2) else sectors


def _groups(inode: Inode) -> list[int]:
    """Return the offset of each record group in a segment."""
    return [
        offset for offset in range(0, len(inode.durable), BLOCK_BYTES) if inode.durable.startswith(GROUP_MAGIC, offset)
    ]


def _middle(inode: Inode) -> int:
    """Return the offset of the segment's second-to-last group. A power loss can have torn only the last one."""
    groups = _groups(inode)
    return groups[-2] if len(groups) > 1 else 0


def corrupt_log(node: Node) -> bool:
    """Flip a random bit in the log. Return False if no sector is eligible."""
    sectors = _sectors(node)
    if not sectors:
        return False
    inode, sector = node.rng.choice(sectors)
    offset = sector + node.rng.randrange(SECTOR_BYTES)
    inode.alter(offset, bytes([inode.durable[offset] ^ 1 << node.rng.randrange(8)]))
    return True


def misdirect_log(node: Node) -> bool:
    """Simulate a misdirected write by copying one log sector over another.

    Half of the time both sectors are the start of a group in the same segment.
    """
    sectors = _sectors(node)
    if sectors and node.rng.randrange(2):
        segment = node.rng.choice(sectors)[0]
        groups = set(_groups(segment))
        sectors = [(inode, offset) for inode, offset in sectors if inode is segment and offset in groups]
    if not sectors:
        return False
    (source, here), (target, there) = node.rng.choice(sectors), node.rng.choice(sectors)
    sector = bytes(source.durable[here : here + SECTOR_BYTES])
    if sector == target.durable[there : there + SECTOR_BYTES]:
        return False
    target.alter(there, sector)
    return True


def lose_part(node: Node) -> bool:
    """Delete a log segment other than the newest, or zero its last group."""
    folder = node.disk.folder(_LOG)
    segments = sorted(name for name in folder.durable if name.endswith(".wal"))[:-1]
    if not segments:
        return False
    name = node.rng.choice(segments)
    inode = folder.durable[name]
    assert isinstance(inode, Inode)
    groups = _groups(inode)
    if groups and node.rng.randrange(2):
        inode.alter(groups[-1], bytes(len(inode.durable) - groups[-1]))
    else:
        for names in (folder.names, folder.durable):
            names.pop(name, None)
    return True


def corrupt_memory(node: Node) -> bool:
    """Corrupt the file of known peer incarnations. The member detects this and starts without them."""
    remembered = node.disk.find(_MEMORY)
    if not isinstance(remembered, Inode) or not remembered.durable:
        return False
    remembered.alter(node.rng.randrange(len(remembered.durable)), b"!")
    return True


def corrupt_record(node: Node) -> bool:
    """Corrupt a record of the applied state."""
    tables = node.disk.find(_STATE)
    return isinstance(tables, Tables) and damage(tables, node.rng)
