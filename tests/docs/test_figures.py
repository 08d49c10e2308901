"""The manual's figures are what was measured, and the release check renews them."""

import subprocess

import msgspec
import pytest
from msgspec.structs import replace
from tools.manual.benchmark_tables import LAYOUTS, to_markdown
from tools.manual.figures import (
    BENCHMARKS,
    RESULTS,
    benchmark_commands,
    published_part,
    results_page,
    without_repetition,
    write_benchmark,
    write_results,
)
from tools.other_load import VERDICT_ONLY
from tools.release_steps import MEASURED

from bench import disk
from plasmacloud import __version__
from plasmacloud.base.errors import PlasmaError
from plasmacloud.lab.report.behavior import RunIdentity, RunReport, read_report, render_page, with_later
from plasmacloud.verify.checks import Check, Verdict

FACTS = RESULTS.with_suffix(".json")


def test_the_page_matches_the_committed_report() -> None:
    assert results_page(read_report(FACTS)) == RESULTS.read_text()


def test_the_page_has_every_measured_scenario_from_one_release() -> None:
    report = read_report(FACTS)
    assert {run.plasmacloud for run in report.repeated.values()} <= {report.run.plasmacloud}
    # Until the release check has renewed the page, it lacks the scenarios that have joined since the last release.
    expected = MEASURED if report.run.plasmacloud == __version__ else ()
    assert {result.scenario for result in report.results} >= set(expected)


def test_a_scenario_that_was_run_again_has_its_new_result_and_says_so() -> None:
    report = read_report(FACTS)
    again = replace(report.results[0], verdict=Verdict.FAIL)
    page = render_page(with_later(report, RunReport(run=RunIdentity("2030-01-02T03", "abc"), results=[again])))
    assert f"`{again.scenario}` comes from the run of 2030-01-02 on abc." in page
    (row,) = [line for line in page.splitlines() if line.startswith(f"| `{again.scenario}` |")]
    assert "**FAIL**" in row


@pytest.mark.parametrize(
    ("difference", "computer"),
    [
        ({}, ""),
        ({"cpu_model": None}, ""),
        ({"cpu_model": "fast"}, ", on a computer with 2 CPUs (fast)"),
        ({"cpu_count": 8}, ", on a computer with 8 CPUs (slow)"),
    ],
)
def test_a_later_run_is_listed_once_and_with_its_computer_if_that_differs(difference, computer):
    run = RunIdentity("2030-01-01T03", "abc", cpu_count=2, cpu_model="slow")
    first, second, *_ = results = read_report(FACTS).results
    later = RunReport(run=replace(run, started="2030-01-02T03", **difference), results=[first, second])
    page = render_page(with_later(RunReport(run=run, results=results), later))
    assert page.partition("## Results from other runs\n\n")[2] == (
        f"- `{first.scenario}` and `{second.scenario}` come from the run of 2030-01-02 on abc{computer}.\n"
    )


def test_a_row_that_is_replaced_again_names_only_its_latest_run():
    report = read_report(FACTS)
    again = report.results[0]
    report = replace(report, repeated={f"{again.scenario} ({again.target})": RunIdentity("2030-01-01T03", "old")})
    latest = RunIdentity("2030-01-02T03", "new")
    assert with_later(report, RunReport(run=latest, results=[again])).repeated == {again.scenario: latest}


def test_a_repeated_description_is_left_out_but_no_failure_or_figure():
    passed, failed = "| `pause` | nothing is lost | 3 / 3 | 3 / 33 |\n", "| `pause` | **FAIL**: nothing is lost |\n"
    assert without_repetition(2 * passed + 2 * failed) == (
        "| `pause` | nothing is lost | 3 | 3 / 33 |\n| `pause` | as above | 3 | 3 / 33 |\n" + 2 * failed
    )


def saved(folder, reports):
    for number, report in enumerate(reports):
        (path := folder / f"{number}.json").write_bytes(msgspec.json.encode(report))
        yield path


def test_the_reports_of_single_steps_are_merged_without_the_canaries(tmp_path):
    report = replace(read_report(FACTS), repeated={})
    canary = replace(report.results[0], target="vmc-canary", verdict=Verdict.FAIL)
    steps = [replace(report, results=[result]) for result in (*report.results, canary)]
    write_results(saved(tmp_path, steps), page := tmp_path / "results.md")
    assert page.read_text() == results_page(report)


def test_a_step_that_shared_the_machine_publishes_its_verdict_alone(tmp_path):
    report = read_report(FACTS)
    first, *others = ordered = sorted(report.results, key=lambda result: result.scenario != "vm-power-cut")
    paths = []
    for step, results in {"idle": [first], "shared": others}.items():
        (folder := tmp_path / step / "evidence").mkdir(parents=True)
        paths += saved(folder, [replace(report, results=results)])
    (tmp_path / "shared" / VERDICT_ONLY).touch()
    write_results(paths, page := tmp_path / "results.md")
    published = read_report(page.with_suffix(".json")).results
    assert [(it.verdict, it.lost) for it in published] == [(it.verdict, it.lost) for it in ordered]
    assert [it for it in published if it.distributions] == [first]
    assert not [text for text in ("named in", "## Network faults", "## IAM faults") if text in page.read_text()]


def test_each_partial_failure_gets_a_row_with_its_verdict(tmp_path):
    report = read_report(FACTS)
    checks = [
        Check("link-down", Verdict.FAIL, "stall 40 s", "stall 30 s"),
        Check("completed", Verdict.PASS, "all", "all"),
    ]
    results = [replace(result, checks=checks) for result in report.results]
    write_results(saved(tmp_path, [replace(report, results=results)]), page := tmp_path / "results.md")
    assert page.read_text().count("| `link-down` | FAIL | stall 40 s |") == 1
    assert "`completed`" not in page.read_text()


@pytest.mark.parametrize("day", ["2000-01-02", "2099-01-02"])
def test_a_step_from_an_earlier_or_later_commit_is_named_with_it(tmp_path, day):
    report = read_report(FACTS)
    again, *others = report.results
    single = RunReport(run=replace(report.run, started=f"{day}T03", commit="abc"), results=[again])
    write_results(saved(tmp_path, [single, replace(report, results=others)]), page := tmp_path / "results.md")
    assert f"this page from {report.run}," in page.read_text()
    named = [line for line in page.read_text().splitlines() if " comes from the run " in line]
    assert named == [f"- `{again.scenario} ({again.target})` comes from the run of {day} on abc."]


@pytest.mark.parametrize("difference", [{"cpu_model": "another"}, {"cpu_count": 999}])
def test_a_step_from_another_computer_is_named_with_it(tmp_path, difference):
    report = read_report(FACTS)
    again, *others = report.results
    single = RunReport(run=(run := replace(report.run, **difference)), results=[again])
    write_results(saved(tmp_path, [single, replace(report, results=others)]), page := tmp_path / "results.md")
    assert page.read_text().partition("## Results from other runs\n\n")[2].splitlines()[0] == (
        f"- `{again.scenario} ({again.target})` comes from {run}, on a computer with {run.cpu_count} CPUs "
        f"({run.cpu_model})."
    )


def test_reports_of_different_releases_are_not_merged(tmp_path):
    report = read_report(FACTS)
    other = replace(report, run=replace(report.run, plasmacloud="0.1.0"))
    with pytest.raises(PlasmaError, match="different releases"):
        write_results(saved(tmp_path, [report, other]), tmp_path / "results.md")
    assert not list(tmp_path.glob("results.*"))


def test_a_benchmark_replaces_only_its_own_table_and_only_if_it_succeeds(tmp_path):
    failing = "<!-- figures/bad -->\n`false`, release 0.1.0:\n\nkept\n<!-- end -->\n"
    (page := tmp_path / "page.md").write_text(f"<!-- figures/good -->\n`echo 42`:\n\noutdated\n<!-- end -->\n{failing}")
    write_benchmark("good", page)
    with pytest.raises(subprocess.CalledProcessError):
        write_benchmark("bad", page)
    assert page.read_text().startswith(f"<!-- figures/good -->\n`echo 42`, release {__version__}, on ")
    assert page.read_text().endswith(f":\n\n- 42\n\n<!-- end -->\n{failing}")
    assert benchmark_commands(page) == {"good": "echo 42", "bad": "false"}


def test_a_published_table_keeps_results_and_warnings_but_no_progress_or_paths():
    output = (
        "load average 3.1\n"
        "[1/3] etcd leader-kill ...\n      60 s  trial 2/20\n"
        "write  pool  1,482  rounds: 1,482 1,427\n"
        "etcd: 3 nodes in /tmp/plasma-bench-_x1; idle\n"
        "  leader-kill  FAIL  20  \n"
        "page      plasma-lab/1/report.html\n"
    )
    assert published_part(output) == "load average 3.1\netcd: 3 nodes; idle\n  leader-kill  FAIL  20"


def test_every_benchmark_is_published_as_a_table():
    assert set(benchmark_commands()) == set(LAYOUTS)
    for section in BENCHMARKS.read_text().split("<!-- figures/")[1:]:
        assert "|---|" in section.partition("<!-- end -->")[0]
        assert "```" not in section


def test_columns_become_cells_and_other_lines_become_notes():
    output = (
        "load average 3.1\n"
        "                    median     most        n   target     met\n"
        "  CPU of 50 hosts      0.3      0.4 %      1   <= 10 %    yes\n"
        "leases lost            0.0      1.0        3\n"
    )
    assert to_markdown("vm", output) == (
        "- load average 3.1\n\n"
        "|measurement |median |maximum |unit |trials |target |met|\n"
        "|---|---|---|---|---|---|---|\n"
        "|CPU of 50 hosts |0.3 |0.4 |% |1 |<= 10 % |yes|\n"
        "|leases lost |0.0 |1.0 ||3 |||"
    )


def test_the_manual_shows_every_row_of_the_disk_benchmark(capsys):
    row = {"pool": disk.Result(1, 1, 1, 1, 1), "ceph": disk.Result(2, 1, 1, 1, 1)}
    disk.print_comparison([*row], dict.fromkeys(disk.LOADS.values(), row))
    cells = [line.split("|") for line in to_markdown("disk", published_part(capsys.readouterr().out)).splitlines()]
    assert [(each[1], each[-2]) for each in cells[2:]] == [(f" {it.title} ", " 0.50 ") for it in disk.LOADS.values()]


def test_a_row_of_the_lab_names_the_target_above_it():
    output = " ─────\n etcd\n  leader-kill  PASS   20  7,594   0   1236  1791*   1791\n"
    assert to_markdown("leader-kill", output).endswith("|---|\n|etcd |PASS |20 |7,594 |0 |1236 |1791* |1791|")
