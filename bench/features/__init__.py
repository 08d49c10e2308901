"""Every feature through each interface that users call, at two sizes, beside a peer or a floor, worst gap first.

The store needs etcd. Other peers are run if they are on the PATH: etcdctl, prometheus, restic, and SeaweedFS's weed.
Without its peer, a row is compared with a floor. The exit status is 1 if a case has failed.
"""

import argparse
import asyncio
import compileall
import os
import shutil
import signal
import sys
from dataclasses import replace
from pathlib import Path

import plasmacloud
from bench.features.areas import AREAS
from bench.features.cases import Area
from bench.features.report import Failure, Row, all_rows, lost_rows, medians
from bench.features.run import run_areas
from bench.harness import BenchError, busy_machine, compile_nodes


def peers_of(area: Area) -> set[str]:
    """Return the programs that the area's cases are compared with."""
    return {case.beside.program for case in area.cases if case.beside and case.beside.program}


def _until_last_peer(area: Area) -> Area:
    last = max(at for at, case in enumerate(area.cases) if case.beside and case.beside.program)
    return replace(area, cases=area.cases[: last + 1])


def _cache_bytecode() -> None:
    """Give commands their bytecode, as an installation does. Without it, a command takes four times as long."""
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    compileall.compile_dir(Path(plasmacloud.__file__).parent, quiet=2)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--directory", type=Path, help="where the data go; a real disk with 10 GiB of space")
    parser.add_argument("--only", action="append", choices=AREAS, help="an area to time; repeatable")
    parser.add_argument("--scale", action="append", type=int, choices=(1, 10), help="time only this size")
    parser.add_argument("--rounds", type=int, default=1, help="show the medians of this many runs (default: 1)")
    parser.add_argument("--lost", action="store_true", help="show only what a peer wins, as the manual does")
    parser.add_argument("--verbose", action="store_true", help="also show each row as soon as it is measured")
    given = parser.parse_args()
    if given.rounds < 1:
        parser.error("--rounds must be at least 1")
    areas = {name: area for name, area in AREAS.items() if name in (given.only or AREAS)}
    if missing := sorted({it for area in areas.values() for it in peers_of(area) if not shutil.which(it)}):
        if given.lost:
            raise BenchError(f"--lost needs every peer, but these are not on the PATH: {', '.join(missing)}")
        print(f"not on the PATH, and replaced by floors: {', '.join(missing)}")
    if given.lost:
        areas = {name: _until_last_peer(area) for name, area in areas.items() if peers_of(area)}
    if warning := busy_machine():
        print(warning)
    compile_nodes()
    _cache_bytecode()
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))  # Roles outlive their supervisors.
    directory, results = given.directory and given.directory.absolute(), []
    for _ in range(given.rounds):
        results += asyncio.run(run_areas(areas, given.scale or (1, 10), directory, verbose=given.verbose))
    rows = medians(it for it in results if isinstance(it, Row))
    print(*(lost_rows if given.lost else all_rows)(rows), sep="\n")
    if failures := [str(it) for it in results if isinstance(it, Failure)]:
        sys.exit("\n".join(failures))
