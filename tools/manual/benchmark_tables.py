"""Turns the terminal output of a benchmark into Markdown tables, and keeps its other lines as notes."""

import itertools
import re
from collections.abc import Iterable

_N = r" +(-?[\d.,]+[%x*]?)"
"""A column with a number."""
_OPTIONAL = f"(?:{_N})?"
_RANGE = r" +([\d.]+ / [\d.]+)"
_SYSTEM = r" +([a-z]+)"
_STORES = {
    "operation|in flight|system|op/s|p50 ms|p99 ms|CPU µs|generator µs|rate ratio|CPU ratio": (
        rf"(.+?){_N}{_SYSTEM}{_N * 5}{_OPTIONAL * 2}"
    )
}
_VMS = {"measurement|median|maximum|unit|trials|target|met": rf"(.+?){_N * 2}(?: (%|ms|s|x))?{_N}(?: +(<=.*?) +(\w+))?"}
_BESIDE_PEER = rf"(.+?){_N} +(-|[\d.]+ \(.+\))"
_METRICS = {"measurement|FlareDB|VictoriaMetrics": _BESIDE_PEER}

LAYOUTS: dict[str, dict[str, str]] = {
    "disk": {
        "system|server|MiB without disks|MiB with idle disks|disks|MiB per disk": (
            r"(\w+), server (\d+): (.+) MiB without disks, (.+) MiB with (\d+) idle disks: (.+) MiB for each"
        )
    },
    "features": {},
    "growth": {},
    "restore": {
        "mode|sent per replica|time|command's peak memory|server's peak memory": (
            r"(.+): sent (.+) per replica in (.+); peak memory (.+) for the command and (.+) for a server"
        )
    },
    "migration": {
        "encryption|MiB/s|MiB sent per CPU second|MiB received per CPU second": (
            r"(.+): (\d+) MiB/s; per CPU second, (\d+) MiB sent and (\d+) received"
        )
    },
    "vm": _VMS,
    "leader-kill": {
        "system|verdict|trials|acknowledged writes|lost|outage p50 ms|p99 ms|maximum ms": (
            rf"(\S+) leader-kill +(\w+){_N * 6}"
        ),
        "median / maximum ms|chainfire|etcd|etcd-tuned": rf"(?:leader-kill +)?(.+?){_RANGE * 3}",
    },
    "kv": _STORES,
    "modules": _STORES,
    "large": {
        "CPU µs per operation|100,000 keys|1,000,000 keys|ratio": rf"(\w+){_N * 3}",
        "measurement|value|ratio to etcd": rf"(.+?) {_N}(?:{_N} of etcd's)?",
    },
    "watch": {
        "watchers|system|events/s|CPU µs per put|CPU µs per event|p99 ms|rate ratio|CPU ratio": (
            rf"(\d+){_SYSTEM} +(\d+){_N}(?:{_N} +([\d.]+))?{_OPTIONAL * 2}"
        ),
        "watchers|system|p50 ms|p99 ms|KiB each|CPU µs|p50 ratio|p99 ratio|memory ratio|CPU ratio": (
            rf"(\d+){_SYSTEM}{_N * 4}{_OPTIONAL * 4}"
        ),
        "system|lease renewals per CPU second|ratio": rf"leases{_SYSTEM}{_N} renewals .* time{_OPTIONAL}",
    },
    "s3": {"measurement|LightningStor|SeaweedFS": _BESIDE_PEER},
    "metrics": _METRICS,
    "metrics-churn": _METRICS,
    "iam": {
        "logins|per second|CPU ms|refused|MiB": rf"(\d+ at once){_N * 4}",
        "policies in a decision|p50 µs|p99 µs|maximum µs": rf"(\d.+?){_N * 3}",
        "verify and authorize|CPU µs|per CPU second|ratio": rf"(.+?){_N * 3}",
    },
    "linearizability": {
        "history|unknown|length|answer|steps|seconds|operations/s": rf"(.+?){_N * 2} +([a-z ]+?){_N * 3}"
    },
}
"""For each benchmark, the headings of its tables, and the pattern that splits a line into the cells of that table."""

OMITTED_ROWS = {
    "growth": r"drive-move|next backup: (read|peak)|restore in place: peak",
    "restore": r"stopped",
    "vm": r"CPU time of|of that: (keeper|storage)|agent is killed",
    "leader-kill": r"outage|elected|serving",
    "kv": r"serializable|compare and put|txn \|256",
    "modules": r"compare and put|range|\w+ \|(1|16|64) ",
    "large": r"on disk|not of mapped|serializable|its memory then",
    "watch": r"(1|1000) ",
    "s3": r".*(256 KiB|unsigned, wall|p99|healing all of that, CPU)",
    "metrics": r"rate over the step",
    "metrics-churn": r"rate over the step|memory when empty|CPU at rest",
    "iam": r"20 at once|10, all apply",
    "linearizability": r"list|(?!counter)[^|]+\|0%",
}
"""For each benchmark, how the rows begin that the manual leaves out: intermediate sizes, variants and breakdowns."""

_DECORATION = re.compile(
    r"""
    [╭╰─].* | Side\ by\ side:.*
    | (median|scenario|operation|lightningstor|flaredb|history|log-ins)\ \ .*  # the terminal's column headings
    | (watchers\ system|CPU\ µs\ per\ operation|verify\ and\ authorize|decisions\ under\ policies)\ \ .*
    """,
    re.VERBOSE,
)
_WRAPPED = re.compile(r"(?m)^((?:\*|outage:) .{90,}|.*:| [\w-]+)\n *(?!outage:)(?=\S)")
"""A line that continues on the next: a footnote of the lab, an introduction, or the name of the lab's target."""
_NOTE, _MARKDOWN, _BLANK = "note", "markdown", "blank"


def to_markdown(name: str, output: str) -> str:
    """Return the output of the benchmark ``name`` as tables. A line that fits no table becomes a list item."""
    lines = (line.strip("│ ") for line in _WRAPPED.sub(r"\1 ", output).splitlines())
    converted = (_convert(line, LAYOUTS.get(name, {})) for line in lines if not _DECORATION.fullmatch(line))
    blocks = []
    published = ((kind, text) for kind, text in converted if not is_omitted(name, text))
    for kind, group in itertools.groupby(published, key=lambda each: each[0]):
        heads = kind.split("|")
        header = [_row(heads), "|---" * len(heads) + "|"] if len(heads) > 1 else []
        if kind != _BLANK:
            blocks.append("\n".join([*header, *(text for _, text in group)]))
    return "\n\n".join(blocks)


def is_omitted(name: str, row: str) -> bool:
    return name in OMITTED_ROWS and bool(re.match(rf"\| ?(?:{OMITTED_ROWS[name]})", row))


def _convert(line: str, layouts: dict[str, str]) -> tuple[str, str]:
    """Return the block that a line belongs to, which for a row is its table's headings, and the line as Markdown."""
    if not line or line.startswith("|"):
        return _MARKDOWN if line else _BLANK, re.sub(" +", " ", line).replace("| |", "||")
    for heads, pattern in layouts.items():
        if cells := re.fullmatch(pattern, line):
            return heads, _row(cells.groups(""))
    return _NOTE, "- " + line.replace("*", r"\*")


def _row(cells: Iterable[str]) -> str:
    return "".join(f"|{cell} " if cell else "|" for cell in cells).rstrip() + "|"
