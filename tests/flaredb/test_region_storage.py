"""A region compared with a dictionary model, and the compiled protobuf scanner compared with Google's parser."""

import contextlib
import math
import random
import struct

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from flare_cluster import PROTO, wire
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from promql_script import empty_region, write

from plasmacloud.flaredb.errors import BadData, TooManySamples
from plasmacloud.flaredb.formats import remote_write
from plasmacloud.flaredb.formats.line_protocol import read_lines
from plasmacloud.flaredb.formats.rejections import Rejections
from plasmacloud.flaredb.groups.group_log import GroupState
from plasmacloud.flaredb.labels import LABEL_NAMES, LabelMatcher, make_key
from plasmacloud.flaredb.remote import split_into_requests
from plasmacloud.flaredb.storage import (
    blocks,
    checkpoints,
    compaction,
    kernels,
    key_index,
    parallel,
    parquet_blocks,
    region_data,
)
from plasmacloud.flaredb.storage.commands import DeleteSamples, ExpireSamples, Selection, encode
from plasmacloud.flaredb.storage.samples import (
    STALE,
    SampleRun,
    TimeSpan,
    gather,
    is_reference,
    make_batch,
    only_floats,
    referenced,
    union,
)

RISING = [STALE, math.nan, b"a histogram", -math.inf, -(2.0**63), -1.5, -0.0, 0.0, 1e-300, 7.0, 2.0**63, math.inf]
KEYS = [make_key({"__name__": "m", "n": str(n)}) for n in range(6)]


def as_python(module, monkeypatch):
    """Use the uncompiled code, in which every array index is bounds-checked."""
    for name, value in vars(module).items():
        monkeypatch.setattr(module, name, getattr(value, "py_func", value))


def flat(found):
    return [
        (key, int(at), found.histograms[index] if marked else value.tobytes())
        for key, times, values in found.each()
        for at, value, marked, index in zip(times, values, is_reference(values), referenced(values), strict=True)
    ]


def write_parquet_block(directory, runs, *, written, as_of, replaces):
    """Write a block in the format of release 0.2.0, with 16 rows in each group."""
    assert not replaces
    ids, times, values = map(np.concatenate, zip(*(run[:3] for run in runs), strict=True))
    with np.errstate(invalid="ignore"):
        is_whole = (np.abs(values) < 2.0**62) & (values == np.trunc(values)) & (values != 0)
    whole, other = np.where(is_whole, values, 0).astype(np.int64), np.where(is_whole, 0.0, values)
    table = pa.table({"series": ids.astype(np.int32), "time": times, "whole": whole, "other": other})
    pq.write_table(table, sink := pa.BufferOutputStream(), row_group_size=16, use_dictionary=False)
    file = blocks.write_file(directory, "parquet", memoryview(sink.getvalue()))
    groups = [(int(ids[at]), int(ids[at : at + 16][-1])) for at in range(0, len(ids), 16)]
    info = blocks.BlockInfo(file, len(ids), int(times.min()), int(times.max()), written, as_of, groups)
    return parquet_blocks.ParquetBlock(directory, info)


@pytest.mark.parametrize("seed", [0, 3, 4])
def test_a_region_matches_a_dictionary_model(seed, tmp_path, monkeypatch):
    """The region starts with the files of release 0.2.0, is upgraded, and later lets the last write win."""
    monkeypatch.setattr(blocks, "_GROUP_ROWS", 16)
    monkeypatch.setattr(blocks, "_SERIES_ROWS", 4)
    monkeypatch.setattr(compaction, "_PIECE_SAMPLES", 50)
    monkeypatch.setattr(compaction, "_DAY_MS", 20)
    monkeypatch.setattr(parallel, "PART_SAMPLES", 8)
    monkeypatch.setattr(region_data, "_CHUNK_SAMPLES", 20)
    for module in (kernels, region_data) if seed % 2 else ():
        as_python(module, monkeypatch)
    rng, region, model, floor, sealing = random.Random(seed), empty_region(), {}, 0, None
    upgraded_at, last_wins_at = 8 * seed, 25 * seed
    write_block = blocks.write_block
    for index in range(1, 200):
        monkeypatch.setattr(blocks, "write_block", write_parquet_block if index <= upgraded_at else write_block)
        (start, end), choice = sorted(rng.randrange(-20, 80) for _ in range(2)), rng.random()
        epoch = int(index > 100)  # From then on, an expiry is an ordinary deletion.
        model, floor = {each: rank for each, rank in model.items() if each[1] >= floor}, 0 if epoch else floor
        if choice < 0.5:
            ranks = [rank for rank, each in enumerate(RISING) if index > upgraded_at or isinstance(each, float)]
            first = rng.randrange(50)
            new = [(rng.choice(KEYS), first + rng.randrange(10), rng.choice(ranks)) for _ in range(rng.choice((2, 20)))]
            write(region, [(key, at, RISING[rank]) for key, at, rank in new], index, index > last_wins_at, epoch)
            for key, at, rank in new:
                model[key, at] = rank if index > last_wins_at else max(rank, model.get((key, at), 0))
        elif choice < 0.53:
            region.apply(index, encode(DeleteSamples(meant := rng.sample(KEYS, 2), start, end)))
            model = {(key, at): rank for (key, at), rank in model.items() if not (key in meant and start <= at <= end)}
        elif choice < 0.55:
            region.apply(index, encode(ExpireSamples(floor := floor + 3 + 20 * epoch)))
        elif sealing is not None:
            sealing.finish(sealing.write(tmp_path))
            checkpoints.remove_unreferenced(tmp_path)
            sealing = None
        else:
            state = GroupState(sequence=0, applied=index)
            sealing = checkpoints.CheckpointWriter(region, state, None)
            if choice > 0.93:
                sealing.write(tmp_path)
                region, sealing = checkpoints.load(tmp_path, checkpoints.read_checkpoint(tmp_path)), None
        left_out, listed, every = rng.randrange(6), rng.choice((None, KEYS[1:])), rng.choice((0, 0, 7))
        asked = Selection(
            [[LabelMatcher("n", "!~", f"{left_out}|x")]], start, end, 10**6, every=every, width=3, keys=listed
        )
        wanted = [
            (key, at, RISING[rank] if isinstance(RISING[rank], bytes) else struct.pack("d", RISING[rank]))
            for (key, at), rank in model.items()
            if key != KEYS[left_out] and key in (listed or KEYS) and max(start, floor) <= at <= end
            if not every or (end - at) % every < 3
        ]
        assert sorted(flat(region.view().select(asked)), key=lambda each: each[0]) == sorted(wanted)
        if not every:
            keys = {key for key, _, _ in wanted}
            assert {*region.view().select(replace(asked, keys_only=True)).keys} == keys
            for label, values in ("n", len(keys)), ("__name__", 1), ("absent", 1), (LABEL_NAMES, 1):
                chosen = region.view().select(replace(asked, keys_only=True, one_per=label)).keys
                assert keys.issuperset(chosen)
                assert len({*chosen}) == len(chosen) == min(values, len(keys))
    assert not any(block.info.file.is_parquet for block in region.blocks)
    with pytest.raises(TooManySamples):
        region.view().select(Selection([[]], 0, 99, 3))


@pytest.mark.parametrize("how", ["compiled", "python", "colliding"])
def test_the_key_index_matches_a_dictionary_model(how, monkeypatch):
    if how == "python":
        as_python(key_index, monkeypatch)
    if how == "colliding":
        monkeypatch.setattr(key_index, "_SECRET", np.zeros_like(key_index._SECRET))
    rng, index, model = random.Random(1), key_index.KeyIndex(), {}
    for size in range(60):
        keys = [mangled(rng, bytes(rng.randrange(40)), range(2)) for _ in range(size)]
        keys += [bytes(17_000) + b"%d and more" % (size % 4)] * (size > 50)
        packed, places = key_index.PackedKeys.of(keys), np.flatnonzero([rng.random() < 0.5 for _ in keys])
        with np.errstate(over="ignore"):
            index.add(packed, places, places + 100 * size)
            model |= {keys[place]: place + 100 * size for place in places}
            assert index.find(packed).tolist() == [model.get(key, -1) for key in keys]
        assert index.count == len(model)


def test_splitting_into_requests_keeps_every_sample_once():
    page = union(
        [make_batch([(b"long", at, 1.0) for at in range(45_000)] + [(b"%d" % n, 1, 2.0) for n in range(4500)])]
    )
    assert [sample for part in split_into_requests(page) for sample in flat(part)] == flat(page)


def mangled(rng, data, alphabet=range(256)):
    data = bytearray(data)
    for _ in range(rng.randrange(3)):
        at = rng.randrange(len(data) + 1)
        data[at : at + rng.choice((0, 1, 1, 1, 999))] = rng.choice(
            (bytes([rng.choice(alphabet)]), b"\xff" * 9 + b"\x01")
        )
    return bytes(data)


def scanned(data, second):
    try:
        (keys, run), *_ = remote_write.read_remote_write(data, second=second)
        keys = list(keys)
    except BadData:
        return None
    return [(keys[number], int(at), value.tobytes()) for number, at, value in zip(*run[:3], strict=True)]


@pytest.mark.parametrize("second", [False, True])
def test_scanning_corrupted_requests_agrees_with_the_reference_decoder(second, monkeypatch):
    rng, good = (
        random.Random(1),
        wire([({"__name__": "m", "é": "x" * n}, 2**40 * (n - 1), n / 3) for n in range(3)], second),
    )
    inputs, compared = [mangled(rng, good) for _ in range(3000)], 0
    results = [scanned(data, second) for data in inputs]
    for data, found in zip(inputs, results, strict=True):
        if found is not None:
            with contextlib.suppress(DecodeError):  # it has a smaller limit for the numbers of unknown fields
                request, wanted = PROTO["Write2" if second else "Write"].FromString(data), []
                for series in request.series:
                    texts = (
                        [request.symbols[n] for n in series.labels]
                        if second
                        else [text for each in series.labels for text in (each.name, each.value)]
                    )
                    key = b"\xfd%b\xff%b" * (len(texts) // 2) % tuple(texts)
                    wanted += [(key, each.time, struct.pack("d", each.value)) for each in series.samples]
                assert found == wanted
                compared += 1
    assert 1000 < compared < 2500
    as_python(remote_write, monkeypatch)
    assert [scanned(data, second) for data in inputs] == results


def test_mangled_lines_are_parsed_or_refused_with_their_line_number():
    rng, outcomes = random.Random(1), set()
    for _ in range(3000):
        text = mangled(rng, b'a\\ b,c=d e=1i,f="g\\"h" 12\nm v=-1.5e3\n', b'\\",= \n#i9').decode("latin-1")
        keys = make_batch(read_lines(text + "\nlast v=1", "s", 0, rejections := Rejections())).keys
        assert keys[-1] == make_key({"__name__": "last_v"})
        outcomes |= {len(keys) - 1, str(rejections)[:6]}
    assert {1, 2, "line 1", "line 2"} <= outcomes


VALUES = st.floats() | st.integers(-(2**63), 2**63).map(float) | st.decimals(-1e9, 1e9, places=3).map(float)


@given(st.lists(st.dictionaries(st.integers(0, 2**48), VALUES, min_size=1), min_size=1, max_size=3))
def test_a_block_round_trips_bit_for_bit(tmp_path_factory, series):
    ids, times, values = zip(*((n, *each) for n, one in enumerate(series) for each in sorted(one.items())), strict=True)
    run = SampleRun(np.array(ids, np.int32), np.array(times), only_floats(np.array(values)))
    block = blocks.write_block(tmp_path_factory.getbasetemp(), run, written=1, as_of=1)
    found = block.read(0, np.ones(len(series), bool), TimeSpan())
    block.path.unlink()
    assert [each.tobytes() for each in found[:3]] == [each.tobytes() for each in run[:3]]


def test_decimal_values_compress_well_and_damage_is_detected(tmp_path):
    rng, rows = np.random.default_rng(1), np.arange(32, dtype=np.int32)
    values = np.concatenate([rng.poisson((3, 40, 200, 1200)[row % 4], 5760).cumsum() / 100 for row in rows])
    run = SampleRun(rows.repeat(5760), np.tile(np.arange(5760) * 15_000, 32), values)
    block, wanted = blocks.write_block(tmp_path, run, written=1, as_of=1), np.ones(32, bool)
    assert block.info.file.size / len(values) < 0.85
    groups = block.groups(rows, TimeSpan())
    assert (
        gather([block.read(each, wanted, TimeSpan()) for each in groups], [], rows).values.tolist() == values.tolist()
    )
    assert len(block.groups(rows, TimeSpan(0, 86_000_000, 43_200_000, 300_000))) * 4 <= len(groups)
    block.path.write_bytes((data := block.path.read_bytes())[:50] + b"rot" + data[53:])
    with pytest.raises(blocks.DamagedReplica):
        block.read(0, wanted, TimeSpan())


@pytest.mark.parametrize(
    ("stamp", "precision", "said"),
    [
        (1_790_000_000, "ns", "try precision s"),
        (1_790_000_000_000, "ns", "try precision ms"),
        (1_790_000_000, "ms", "try precision s"),
        (1_790_000_000 * 10**9, "s", "try precision ns"),
        (60, "s", ""),
        (1_000_000_000, "s", ""),
    ],
)
def test_timestamps_in_the_wrong_unit_are_named(stamp, precision, said):
    samples = [*read_lines(f"air v=1 {stamp}", precision, 1_790_000_000_000, rejections := Rejections())]
    assert (len(samples), str(rejections).rpartition("; ")[2]) == (not said, said)
