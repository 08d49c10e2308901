"""The benchmark of all features covers every command, and reports what it has measured."""

import asyncio
import re
import shlex
import sys

import click
import pytest
from bench.features import cases
from bench.features.areas import AREAS
from bench.features.cases import CLI, WRITES, Area, Case, Reference
from bench.features.excuses import EXCUSES
from bench.features.report import Failure, Row, lost_rows, medians
from bench.features.run import run_area
from bench.features.system import Cost, System
from bench.harness import BenchError
from tools.manual.commands import subcommands

from plasmacloud.cli.main import cli

TIMED = [case.text for area in AREAS.values() for case in area.cases if case.interface.startswith(CLI)]


def all_commands(parent):
    for each in subcommands(parent):
        if not isinstance(each.command, click.Group) or each.command.invoke_without_command:
            yield each.command_path.removeprefix("plasma ")
        yield from all_commands(each)


def command_of(text):
    """Return the command that a case runs. Raises `click.UsageError` if it has no such flags."""
    context, words = click.Context(cli, info_name="plasma"), shlex.split(text)
    while True:
        _, words, _ = context.command.make_parser(context).parse_args(words)
        if not words or not isinstance(context.command, click.Group):
            return context.command_path.removeprefix("plasma ")
        name, command, words = context.command.resolve_command(context, words)
        context = click.Context(command, context, name)


def test_every_command_is_timed_or_excused():
    commands, timed = set(all_commands(click.Context(cli, info_name="plasma"))), set(map(command_of, TIMED))
    excused = {name: {it for it in commands if f"{it} ".startswith(f"{name} ")} for name in EXCUSES}
    neither = sorted(commands - timed - set().union(*excused.values()))
    assert not neither, f"add a case to bench/features/areas, or a reason to bench/features/excuses.py: {neither}"
    assert not [name for name, covered in excused.items() if not covered or covered & timed], "needless excuses"


@pytest.mark.parametrize("name", AREAS)
def test_every_case_has_a_floor_and_a_row_of_its_own(name):
    timed = [case for case in AREAS[name].cases if case.interface]
    assert {case.interface for case in timed if not case.beside or case.beside.program} <= set(AREAS[name].floors)
    everywhere = [(case.interface, case.title or case.text) for area in AREAS.values() for case in area.cases]
    assert [case.text for case in timed if everywhere.count((case.interface, case.title or case.text)) > 1] == []


def test_a_failed_case_is_reported_and_later_requests_get_the_values_of_their_number(tmp_path):
    sent = []

    def echo(text, repeats=WRITES, **options):
        async def action(system):
            sent.append(system.expand(text))
            return sent[-1]

        return Case("HTTP", text, action, repeats, **options)

    async def results():
        return [each async for each in run_area(area, System(tmp_path, None), 10)]

    steps = echo("create v$i", expect=r"(?P<vm>v\d)"), echo("empty", expect="full"), echo("delete $vm")
    area = Area(None, 2, "VMs", steps, {"HTTP": Reference("floor", echo("floor", 0))})
    assert [(type(it), it.size) for it in asyncio.run(results())] == [(it, "20 VMs") for it in (Row, Failure, Row)]
    assert re.findall(r"delete (\w+)", " ".join(sent)) == ["v0", "v1", "v2", "v3"]
    assert sent.count("floor") == 1


def test_a_negative_answer_is_timed_but_a_crash_with_the_same_exit_status_is_not(tmp_path, monkeypatch):
    def run(program):
        case = cases.cli(f"-I -S -c {shlex.quote(program)}", exits=(0, 1))
        return asyncio.run(case.action(System(tmp_path, None)))

    monkeypatch.setattr(cases, "PLASMA", sys.executable)
    assert run("raise SystemExit('unhealthy')") == "unhealthy\n"
    with pytest.raises(BenchError, match="ZeroDivisionError"):
        run("1 / 0")


def row(feature, size, cpu_ms, wall_ms=1, is_peer=True):
    return Row(feature, size, Cost(wall_ms, cpu_ms, 0, 0, 0), "peer", Cost(10, 10, 0, 0, 0), is_peer)


def test_rounds_become_medians_with_the_worst_gap_first():
    rounds = [row("a", "1 VM", it) for it in (10, 900, 20)] + [row("b", "1 VM", it) for it in (30, 1, 40)]
    assert [(it.feature, it.gap) for it in medians(rounds)] == [("b", 3), ("a", 2)]


def test_the_manual_gets_each_feature_that_a_peer_wins_at_either_size_in_cpu_time_or_time():
    rows = [
        row("large", "1,000 keys", 30),
        row("large", "100 keys", 5),
        row("waiting", "100 keys", 5, wall_ms=20),
        row("won", "100 keys", 5),
        row("floor", "100 keys", 50, is_peer=False),
    ]
    assert list(lost_rows(rows))[2:] == [
        "|large |peer |0.5/3.0 |0.1/0.1|",
        "|waiting |peer |0.5 |2.0|",
        "",
        "No peer wins the other 1 comparisons.",
    ]
