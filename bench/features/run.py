"""Runs the cases of areas, each beside its reference."""

import itertools
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import aiohttp

from bench.features.cases import READS, Area, Case, Reference
from bench.features.report import Failure, Row, median_cost
from bench.features.system import Cost, System
from bench.harness import BenchError
from plasmacloud.base.errors import PlasmaError

_BATCHES: Final = 3
_BATCH_S: Final = 0.03
_FAILURES: Final = (PlasmaError, aiohttp.ClientError, subprocess.TimeoutExpired, TimeoutError, KeyError)
"""A `KeyError` is a value that an earlier case has failed to provide."""


async def run_areas(
    areas: Mapping[str, Area], scales: Sequence[int], directory: Path | None, *, verbose: bool
) -> list[Row | Failure]:
    """Run one round. Each stage starts anew for each scale, so no case has to clean up."""
    results: list[Row | Failure] = []
    for stage, scale in itertools.product(dict.fromkeys(area.stage for area in areas.values()), scales):
        with tempfile.TemporaryDirectory(prefix="plasma-bench-", dir=directory) as scratch:
            async with stage(Path(scratch), scale) as system:
                for name, area in areas.items():
                    if area.stage is stage:
                        print(f"{name}, scale {scale} ...", file=sys.stderr)
                        async for result in run_area(area, system, scale):
                            results.append(result)
                            if verbose or isinstance(result, Failure):
                                print(result, file=sys.stderr)
    return results


async def run_area(area: Area, system: System, scale: int) -> AsyncIterator[Row | Failure]:
    """Yield a row for each timed case. A case that fails is reported, and the next one still runs."""
    system.values["size"] = str(area.size * scale)
    size, known = f"{area.size * scale:,} {area.unit}", dict[tuple[Case, bool], Cost]()
    for case in area.cases:
        feature = f"{case.interface}: {case.title or case.text}"
        try:
            if not case.interface:
                await _perform(case, system, 0)
                await system.settle()
                continue
            cost, reference = await _measure(case, system), _reference(case, area)
            key = reference.case or case, bool(reference.program)
            if key not in known:
                known[key] = await _measure(key[0], _system_of(reference, system))
            yield Row(feature, size, cost, reference.name, known[key], bool(reference.program))
        except _FAILURES as error:
            yield Failure(feature, size, repr(error))


def _reference(case: Case, area: Area) -> Reference:
    if case.beside and (not case.beside.program or shutil.which(case.beside.program)):
        return case.beside
    return area.floors[case.interface]


def _system_of(reference: Reference, system: System) -> System:
    if reference.program and system.peer:
        return system.peer
    return system.without_servers() if reference.case and reference.case.interface == "shell" else system


async def _measure(case: Case, system: System) -> Cost:
    """Return the cost of a case. That of a read is a median, because the servers' own rounds dwarf it."""
    numbers, is_read = itertools.count(1), case.repeats == READS

    async def work() -> int:
        deadline_s, count = time.monotonic() + _BATCH_S, 0
        while not count or (count < case.repeats and not (is_read and time.monotonic() > deadline_s)):
            await _perform(case, system, next(numbers))
            count += 1
        return count

    if case.repeats:
        await _perform(case, system, 0)
        await system.settle()
    return median_cost([await system.measure(work) for _ in range(_BATCHES if is_read else 1)])


async def _perform(case: Case, system: System, number: int) -> None:
    """Run a case once. A value that a repeated case has captured returns in each later request of the same number."""
    system.values["i"] = str(number)
    numbered = system.numbered_values[number] if case.repeats else {}
    system.values |= numbered
    output = await case.action(system)
    if not (match := re.search(case.expect, output)):
        raise BenchError(f"the output does not match {case.expect!r}: {output[:400]}")
    numbered |= match.groupdict()
    system.values |= numbered
