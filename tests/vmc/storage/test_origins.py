"""A disk supplies a block to its snapshots and clones only if that is provably the version that they lack."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from awscrt.checksums import crc32c
from replica_rig import BLOCK, BadSectors, Replicas, checksum, flip, write

from plasmacloud.vmc.model.scrubs import Problem, ScrubSubject
from plasmacloud.vmc.storage.builtin.integrity.stored_files import StoredFiles
from plasmacloud.vmc.storage.builtin.scrub.origins import OriginRepairs, _lacking, find_originals
from plasmacloud.vmc.storage.shared.block_crcs import block_crcs
from plasmacloud.vmc.storage.shared.images.protocol import ListBadBlocks


def version(letter):
    """Return a block that ends in its own CRC32C, so that all versions have the same CRC."""
    body = letter * (BLOCK - 4)
    return body + crc32c(body).to_bytes(4, "little")


@pytest.fixture
def replicas(tmp_path):
    with Replicas(tmp_path, 2) as rig:
        checksum(*rig.volumes)
        for volume in rig.volumes:
            volume.write(0, BLOCK, version(b"a"))
        yield rig


def primary_disk(replicas):
    return SimpleNamespace(replica=SimpleNamespace(files=replicas.files[0]), volumes=lambda: [""])


def offered(replicas, damaged):
    return asyncio.run(find_originals(primary_disk(replicas), ListBadBlocks(disk="", lacking={0: damaged}))).get(0)


def test_a_later_version_with_the_same_crc_is_not_offered(replicas):
    flipped = b"c" + version(b"a")[1:]
    assert offered(replicas, flipped) == version(b"a")
    assert block_crcs(version(b"a")) == block_crcs(version(b"b"))
    assert not write(replicas.group, 0, version(b"b"))
    assert offered(replicas, flipped) is offered(replicas, bytes(BLOCK)) is None


def test_a_recovered_block_is_offered_even_after_the_guest_has_overwritten_it(replicas):
    flip(replicas.paths[0], 0)
    replicas.primary.read_blocks(0, BLOCK)
    replicas.resync(1)
    assert not write(replicas.group, 0, version(b"b"))
    assert offered(replicas, bytes(BLOCK)) == version(b"a")


def test_the_periodic_repair_of_a_clone_does_not_read_its_bad_sectors(replicas, monkeypatch):
    flip(replicas.paths[0], 0)
    BadSectors(monkeypatch).add(replicas.paths[0], 32 * BLOCK)
    assert len(replicas.scrub()) == 2
    assert list(asyncio.run(_lacking(primary_disk(replicas), ""))) == [0]


def test_the_damage_of_a_deleted_snapshot_is_forgotten(tmp_path):
    stored, subject = StoredFiles(tmp_path), ScrubSubject("snapshot", "0" * 16)
    stored.damage_of(subject).record_state(0, Problem.CHECKSUM)
    assert asyncio.run(OriginRepairs(Mock(), Mock(), {}, stored, Mock()).repair()) == [subject]
    assert not stored.damage
