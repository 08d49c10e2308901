"""Runs scripts in the form of Prometheus' tests against a region and the engine.

For other people's: ``python tests/flaredb/promql_script.py FILE...``
"""

import math
import re
import sys
from collections import Counter
from pathlib import Path

import numpy as np

from plasmacloud.flaredb.errors import BadData, MetricsError
from plasmacloud.flaredb.labels import make_key
from plasmacloud.flaredb.promql.engine import Evaluation
from plasmacloud.flaredb.promql.syntax import matchers_of, parse, read_duration
from plasmacloud.flaredb.promql.vectors import Vector, single
from plasmacloud.flaredb.storage.commands import AppendSamples, RegisterSeries, encode
from plasmacloud.flaredb.storage.region_data import RegionData
from plasmacloud.flaredb.storage.samples import STALE, SeriesSet, make_batch, pack_run
from plasmacloud.flaredb.storage.series_table import SeriesTable

EVAL = re.compile(r"eval(_\w+)? +(?:instant +at +(\S+)|range +from +(\S+) +to +(\S+) +step +(\S+))\s+(.*)")
SERIES = re.compile(r'([\w:]*\s*\{(?!\{)(?:"(?:[^"\\]|\\.)*"|[^}])*\}|[\w:]+(?=\s))?\s*(.*)')


def empty_region():
    return RegionData(SeriesTable([], np.empty(0, np.int64)))


def write(region, samples, index=1):
    keys, run = make_batch(samples)
    if keys:
        ids = np.frombuffer(region.apply(index, encode(RegisterSeries(keys, 0, (0, 1 << 16), 10**6))), np.int32)
        region.apply(index, encode(AppendSamples(pack_run(run._replace(ids=ids)))))


def ms(text):
    return (-1 if text[0] == "-" else 1) * read_duration(text.lstrip("-"), "time")


def series(line):
    """Its key, and its values by step; None for native histograms."""
    name, rest = SERIES.fullmatch(line).groups()
    key = b"" if name in (None, "{}") else make_key({each.name: each.value for each in matchers_of(parse(name))})
    values = []
    for word in () if "{{" in rest else rest.split():
        first, rise, times = re.fullmatch(r"(.+?)((?<![eE])[-+].+?)?(?:x(\d+))?", word).groups()
        if first == "_":
            values += [None] * int(times or 1)
            continue
        values.append(STALE if first == "stale" else float(first))
        for _ in range(int(times or 0)):
            values.append(values[-1] + float(rise or 0))
    return key, None if "{{" in rest else {at: value for at, value in enumerate(values) if value is not None}


def judge(region, head, lines, native):
    kind, at, start, end, step, query = EVAL.fullmatch(head).groups()
    steps = np.array([ms(at)]) if at else np.arange(ms(start), ms(end) + 1, ms(step))
    expects, touched = " ".join([kind or "", *(line[:15] for line in lines if line.startswith("expect"))]), []

    def select(selection):
        touched.append(native.view().columns.match(selection.selectors, len(native.series.keys)).any())
        return region.view().select(selection)

    try:
        found = Evaluation(select, steps, timeout_s=60).run(query)
    except MetricsError as error:
        return "right" if "fail" in expects else f"{'refused' if isinstance(error, BadData) else 'wrong'}: {error}"
    if any(touched):
        return "about native histograms"
    if isinstance(found, str):
        return "right" if found == parse(lines[0].removeprefix("expect string")).val else f"wrong: {found}"
    if isinstance(found, SeriesSet):
        _, start, _, _, _, step = next(line for line in lines if "range vector" in line).split()[3:]
        got = {
            key: dict(zip((times - ms(start)) / ms(step), values, strict=True)) for key, times, values in found.each()
        }
    else:
        rows = zip(*(found if isinstance(found, Vector) else single(found))[:3], strict=True)
        got = {key: {int(at): float(values[at]) for at in np.flatnonzero(present)} for key, values, present in rows}
    wanted = dict(series(line) for line in lines if not line.startswith("expect"))
    same = "fail" not in expects and {key: [*got[key]] for key in got} == {key: [*wanted[key]] for key in wanted}
    pairs = [(value, got[key][at]) for key in wanted for at, value in wanted[key].items()] if same else []
    same = same and all(math.isclose(a, b, rel_tol=2e-6) or (math.isnan(a) and math.isnan(b)) for a, b in pairs)
    return "right" if same and ("ordered" not in expects or [*got] == [*wanted]) else f"wrong: {got}, not {wanted}"


def run_script(text):
    """Each eval, and what came of it."""
    region, native = empty_region(), empty_region()
    for block in re.split(r"^\s*(?=(?:eval\w*|load\w*) |clear$)", text, flags=re.MULTILINE):
        head, *lines = [line.strip() for line in block.split("\n") if line.strip()[:1] not in ("", "#")] or [""]
        if head == "clear":
            region, native = empty_region(), empty_region()
        elif head.startswith("load"):
            for key, values in dict(map(series, lines)).items():
                write(region, [(key, at * ms(head.split()[1]), value) for at, value in (values or {}).items()])
                if values is None or ("nhcb" in head and b"_bucket" in key):
                    write(native, [(key.replace(b"_bucket\xfd", b"\xfd") if values else key, 0, 0.0)])
        elif head:
            yield head, judge(region, head, lines, native)


if __name__ == "__main__":
    total = Counter()
    for name in sys.argv[1:]:
        for asked, outcome in run_script(Path(name).read_text()):
            total[outcome.partition(":")[0]] += 1
            if ":" in outcome:
                print(Path(name).name, asked, "=>", outcome)
    print(dict(total))
