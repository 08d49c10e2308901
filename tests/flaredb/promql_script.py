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
from plasmacloud.flaredb.formats.histograms import decode_histogram, encode_histogram
from plasmacloud.flaredb.histogram import CUSTOM, Histogram, difference, summed
from plasmacloud.flaredb.labels import NAME, make_key, read_key
from plasmacloud.flaredb.promql.engine import Evaluation
from plasmacloud.flaredb.promql.reader import SampleSource
from plasmacloud.flaredb.promql.syntax import matchers_of, parse, read_duration
from plasmacloud.flaredb.promql.vectors import Vector, single
from plasmacloud.flaredb.storage.commands import AppendSamples, RegisterSeries, encode
from plasmacloud.flaredb.storage.native import load_kernels
from plasmacloud.flaredb.storage.region_data import RegionData
from plasmacloud.flaredb.storage.samples import STALE, SeriesSet, is_reference, make_batch, pack_run, referenced
from plasmacloud.flaredb.storage.series_table import SeriesTable

load_kernels()  # Compile during collection, outside any test's timeout.

EVAL = re.compile(r"eval(_\w+)? +(?:instant +at +(\S+)|range +from +(\S+) +to +(\S+) +step +(\S+))\s+(.*)")
SERIES = re.compile(r'([\w:]*\s*\{(?!\{)(?:"(?:[^"\\]|\\.)*"|[^}])*\}|[\w:]+(?=\s))?\s*(.*)')


def empty_region():
    return RegionData(SeriesTable([], np.empty(0, np.int64)))


def write(region, samples, index=1, last_wins=False, epoch=0):
    keys, run = make_batch(samples)
    if keys:
        ids = np.frombuffer(region.apply(index, encode(RegisterSeries(keys, 0, (0, 1 << 16), 10**6))), np.int32)
        region.apply(
            index, encode(AppendSamples(pack_run(run._replace(ids=ids)), run.histograms, last_wins, epoch=epoch))
        )


def ms(text):
    return (-1 if text[0] == "-" else 1) * read_duration(text.lstrip("-"), "time")


def histogram(text):
    """Parse a histogram such as ``{{schema:0 count:3 sum:4 buckets:[1 2]}}``."""
    given = dict(re.findall(r"(\w+):(\[[^\]]*\]|[^ }]+)", text))

    def numbers(name):
        return [float(each) for each in given.get(name, "").strip("[]").split()]

    def buckets(side):
        return {at: n for at, n in enumerate(numbers(f"{side}buckets"), int(given.get(f"{side}offset", 0))) if n}

    count, total, width, zero = (float(given.get(name, 0)) for name in ("count", "sum", "z_bucket_w", "z_bucket"))
    layout = buckets(""), buckets("n_"), width, zero, tuple(numbers("custom_values"))
    return Histogram(int(given.get("schema", 0)), count, total, *layout, given.get("counter_reset_hint") == "gauge")


def series(line):
    """Return the key of a series, and its values by step."""
    name, rest = SERIES.fullmatch(line.partition(" #")[0]).groups()
    key = b"" if name in (None, "{}") else make_key({each.name: each.value for each in matchers_of(parse(name))})
    values = []
    for word in re.findall(r"(?:\{\{.*?\}\}|\S)+", rest):
        first, rise, times = re.fullmatch(r"(\{\{.*?\}\}|.+?)((?<![eE])[-+].+?)?(?:x(\d+))?", word).groups()
        if first == "_":
            values += [None] * int(times or 1)
            continue
        values.append(STALE if first == "stale" else histogram(first) if first[0] == "{" else float(first))
        for _ in range(int(times or 0)):
            if first[0] != "{":
                values.append(values[-1] + float(rise or 0))
            elif rise:
                pair = values[-1], histogram(rise)
                values.append((summed(pair) if rise[0] == "+" else difference(*pair))._replace(gauge=pair[0].gauge))
            else:
                values.append(values[-1])
    return key, {at: value for at, value in enumerate(values) if value is not None}


def with_custom_buckets(loaded):
    """Return the native histograms with custom buckets that correspond to classic histograms."""
    parts, found = {}, {}
    for key, values in loaded.items():
        labels = read_key(key)
        base, _, part = labels.get(NAME, "").rpartition("_")
        if part in ("sum", "count") or (
            part == "bucket" and re.fullmatch(r"[-+]?(Inf|[0-9.e-]+)", labels.get("le", ""))
        ):
            name = float(labels.pop("le")) if part == "bucket" else part
            for at, value in values.items():
                parts.setdefault((make_key(labels | {NAME: base}), at), {})[name] = value
    for (key, at), each in parts.items():
        total, count = each.pop("sum", 0.0), each.pop("count", None)
        if each:
            each.setdefault(math.inf, max(each.values()) if count is None else count)
            bounds = sorted(each)
            counts = {n: float(count) for n, count in enumerate(np.diff([0, *map(each.get, bounds)])) if count}
            if min(counts.values(), default=0) >= 0:
                found.setdefault(key, {})[at] = Histogram(CUSTOM, each[math.inf], total, counts, bounds=(*bounds[:-1],))
    return found


def close(a, b):
    if isinstance(a, tuple) and isinstance(b, tuple):
        return len(a) == len(b) and all(map(close, a[:8] if isinstance(a, Histogram) else a, b))
    if isinstance(a, dict):
        return a.keys() == b.keys() and all(close(a[key], b[key]) for key in a)
    if isinstance(a, tuple) or isinstance(b, tuple):
        return False
    return math.isclose(a, b, rel_tol=2e-6) or (math.isnan(a) and math.isnan(b))


def judge(region, head, lines):
    kind, at, start, end, step, query = EVAL.fullmatch(head).groups()
    steps = np.array([ms(at)]) if at else np.arange(ms(start), ms(end) + 1, ms(step))
    expects = " ".join([kind or "", *(line[:15] for line in lines if line.startswith("expect"))])
    evaluation = Evaluation(SampleSource(region.view().select), steps, timeout_s=60, step_ms=0 if at else ms(step))
    try:
        found = evaluation.run(query)
    except MetricsError as error:
        if "fail" in expects:
            return "right"
        return (
            "experimental"
            if "is experimental" in str(error)
            else f"{'refused' if isinstance(error, BadData) else 'wrong'}: {error}"
        )
    if isinstance(found, str):
        return "right" if found == parse(lines[0].removeprefix("expect string")).value else f"wrong: {found}"
    if isinstance(found, SeriesSet):
        _, start, _, _, _, step = next(line for line in lines if "range vector" in line).split()[3:]
        got = {
            key: {
                (at - ms(start)) / ms(step): decode_histogram(found.histograms[index]) if marked else value
                for at, value, marked, index in zip(
                    times, values, is_reference(values), referenced(values), strict=True
                )
            }
            for key, times, values in found.each()
        }
    else:
        rows, value = (
            zip(*(found if isinstance(found, Vector) else single(found))[:3], strict=True),
            evaluation.context.value,
        )
        got = {key: {int(at): value(values[at]) for at in np.flatnonzero(present)} for key, values, present in rows}
    wanted = dict(series(line) for line in lines if not line.startswith("expect"))
    same = "fail" not in expects and close(wanted, got)
    return "right" if same and ("ordered" not in expects or [*got] == [*wanted]) else f"wrong: {got}, not {wanted}"


def run_script(text):
    """Yield each eval command and its outcome. Annotations are not compared."""
    region = empty_region()
    for block in re.split(r"^\s*(?=(?:eval\w*|load\w*) |clear$)", text, flags=re.MULTILINE):
        head, *lines = [line.strip() for line in block.split("\n") if line.strip()[:1] not in ("", "#")] or [""]
        if head == "clear":
            region = empty_region()
        elif head.startswith("load"):
            loaded = dict(series(line) for line in lines if not re.search(r"@st\s", line))
            for key, values in (loaded | (with_custom_buckets(loaded) if "nhcb" in head else {})).items():
                stored = {
                    at: encode_histogram(each) if isinstance(each, tuple) else each for at, each in values.items()
                }
                write(region, [(key, at * ms(head.split()[1]), value) for at, value in stored.items()])
        elif head:
            yield head, judge(region, head, lines)


if __name__ == "__main__":
    total = Counter()
    for name in sys.argv[1:]:
        for asked, outcome in run_script(Path(name).read_text()):
            total[outcome.partition(":")[0]] += 1
            if ":" in outcome:
                print(Path(name).name, asked, "=>", outcome)
    print(dict(total))
