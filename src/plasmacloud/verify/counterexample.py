"""Text rendering of linearizability counterexamples: the longest valid order, and the operations that do not fit."""

from collections.abc import Sequence

from plasmacloud.verify.linearizability import Counterexample
from plasmacloud.verify.model import describe
from plasmacloud.verify.operations import Operation

SHOWN = 12
"""The number of operations shown from the end of the order, where it breaks off."""
NS_PER_MS = 1e6


def text(example: Counterexample) -> str:
    """Return the full description of a counterexample, with times in milliseconds since the first invocation."""
    zero_ns = begin_ns(example)
    shown = len(example.order[-SHOWN:])
    lines = [headline(example), ""]
    more = "" if shown == len(example.order) else f" (the last {shown} of {len(example.order)})"
    lines.append(f"  an order that explains everything but the last return{more}:")
    states = example.states[-shown:] if shown else ()
    for op, state in zip(example.order[-shown:] if shown else (), states, strict=True):
        lines.append(f"    {_line(op, zero_ns):<64} then {state}")
    lines += ["", "  no valid order has a place for:"]
    lines += [f"    {_line(op, zero_ns)}" for op in example.stuck]
    opened = [op for op in example.prefix if not op.known]
    if opened:
        lines += ["", "  operations with unknown outcome, which do not help at any position:"]
        lines += [f"    {_line(op, zero_ns)}" for op in opened[-SHOWN:]]
    return "\n".join(lines) + "\n"


def headline(example: Counterexample) -> str:
    """Return a one-line description of a counterexample."""
    until_ms = (example.until_ns - begin_ns(example)) / NS_PER_MS
    size = "smallest prefix" if example.minimal else "prefix (there may be a smaller one)"
    return (
        f"{example.key}: not linearizable; {size} that no order explains: "
        f"{len(example.prefix)} operations, until {until_ms:.3f} ms"
    )


def summary(example: Counterexample) -> list[str]:
    """Return a few lines for a report: the headline, the state reached and the operations that do not fit."""
    zero_ns = begin_ns(example)
    lines = [headline(example)]
    if example.order and example.states:
        lines.append(f"  ordered last: {_line(example.order[-1], zero_ns)}, then {example.states[-1]}")
    lines += [f"  no place for: {_line(op, zero_ns)}" for op in example.stuck[:3]]
    return lines


def begin_ns(example: Counterexample) -> int:
    """Return the time of the first invocation."""
    return min(op.invoke_ns for op in example.prefix)


def recent(example: Counterexample, count: int) -> Sequence[Operation]:
    """Return the prefix's last ``count`` operations, preferring those that do not fit, in invocation order."""
    chosen = sorted(
        example.prefix, key=lambda op: (op in example.stuck, op.known, op.return_ns or op.invoke_ns), reverse=True
    )[:count]
    return sorted(chosen, key=lambda op: (op.invoke_ns, op.client))


def _line(op: Operation, zero_ns: int) -> str:
    begin = f"{(op.invoke_ns - zero_ns) / NS_PER_MS:.3f}"
    end = "?" if op.return_ns is None else f"{(op.return_ns - zero_ns) / NS_PER_MS:.3f}"
    return f"[{begin} .. {end}] client {op.client}: {describe(op.input, op.output)}"
