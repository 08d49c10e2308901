"""A region beside a dictionary, and the compiled scan of the wire beside Google's parser."""

import contextlib
import math
import random
import struct

import numpy as np
import pytest
from flare_cluster import PROTO, wire
from google.protobuf.message import DecodeError
from promql_script import empty_region, write

from plasmacloud.flaredb.errors import BadData, TooManySamples
from plasmacloud.flaredb.formats import remote_write
from plasmacloud.flaredb.formats.line_protocol import read_lines
from plasmacloud.flaredb.groups.group_log import GroupState
from plasmacloud.flaredb.labels import LabelMatcher, make_key
from plasmacloud.flaredb.remote import split_into_requests
from plasmacloud.flaredb.storage import blocks, checkpoints, kernels, key_index, parallel, region_data
from plasmacloud.flaredb.storage.commands import DeleteSamples, ExpireSamples, Selection, encode
from plasmacloud.flaredb.storage.samples import STALE, make_batch, union

RISING = [STALE, math.nan, -math.inf, -(2.0**63), -1.5, -0.0, 0.0, 1e-300, 7.0, 2.0**63, math.inf]
KEYS = [make_key({"__name__": "m", "n": str(n)}) for n in range(6)]


def as_python(module, monkeypatch):
    """There, every index is checked."""
    for name, value in vars(module).items():
        monkeypatch.setattr(module, name, getattr(value, "py_func", value))


def flat(found):
    return [
        (key, int(at), value.tobytes())
        for key, times, values in found.each()
        for at, value in zip(times, values, strict=True)
    ]


@pytest.mark.parametrize("seed", range(6))
def test_a_region_has_what_a_dictionary_has(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(blocks, "_GROUP_ROWS", 16)
    monkeypatch.setattr(parallel, "PART_SAMPLES", 8)
    monkeypatch.setattr(region_data, "_CHUNK_SAMPLES", 20)
    for module in (kernels, blocks, region_data) if seed % 2 else ():
        as_python(module, monkeypatch)
    rng, region, model, floor, sealing = random.Random(seed), empty_region(), {}, 0, None
    for index in range(1, 200):
        (start, end), choice = sorted(rng.randrange(-20, 80) for _ in range(2)), rng.random()
        if choice < 0.6:
            new = [(rng.choice(KEYS), rng.randrange(60), rng.randrange(len(RISING))) for _ in range(9)]
            write(region, [(key, at, RISING[rank]) for key, at, rank in new], index)
            for key, at, rank in new:
                model[key, at] = max(rank, model.get((key, at), 0))
        elif choice < 0.7:
            region.apply(index, encode(DeleteSamples(meant := rng.sample(KEYS, 2), start, end)))
            model = {(key, at): rank for (key, at), rank in model.items() if not (key in meant and start <= at <= end)}
        elif choice < 0.73:
            region.apply(index, encode(ExpireSamples(floor := floor + 3)))
        elif sealing is not None:
            sealing.finish(sealing.write(tmp_path))
            checkpoints.remove_unreferenced(tmp_path)
            sealing = None
        else:
            sealing = checkpoints.CheckpointWriter(region, GroupState(sequence=0, applied=index), None)
            if choice > 0.93:
                sealing.write(tmp_path)
                region, sealing = checkpoints.load(tmp_path, checkpoints.read_checkpoint(tmp_path)), None
        left_out = rng.randrange(6)
        found = flat(region.view().select(Selection([[LabelMatcher("n", "!~", f"{left_out}|x")]], start, end, 10**6)))
        wanted = [
            (key, at, struct.pack("d", RISING[rank]))
            for (key, at), rank in model.items()
            if key != KEYS[left_out] and max(start, floor) <= at <= end
        ]
        assert sorted(found, key=lambda each: each[0]) == sorted(wanted)
    with pytest.raises(TooManySamples):
        region.view().select(Selection([[]], 0, 99, 3))


@pytest.mark.parametrize("how", ["compiled", "python", "colliding"])
def test_an_index_of_keys_has_what_a_dictionary_has(how, monkeypatch):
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


def test_requests_have_every_sample_once():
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
        (keys, run), _ = remote_write.read_remote_write(data, second=second)
        keys = list(keys)
    except BadData:
        return None
    return [(keys[number], int(at), value.tobytes()) for number, at, value in zip(*run, strict=True)]


@pytest.mark.parametrize("second", [False, True])
def test_the_scan_of_hostile_bytes(second, monkeypatch):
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


def test_mangled_lines_are_read_or_refused_by_their_number():
    rng, outcomes = random.Random(1), set()
    for _ in range(3000):
        text = mangled(rng, b'a\\ b,c=d e=1i,f="g\\"h" 12\nm v=-1.5e3\n', b'\\",= \n#i9').decode("latin-1")
        try:
            outcomes.add(len(make_batch(read_lines(text, "s", 0)).keys))
        except BadData as error:
            outcomes.add(str(error)[:6])
    assert {1, 2, "line 1", "line 2"} <= outcomes
