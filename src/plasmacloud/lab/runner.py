"""The runner: executes scenarios one at a time, and writes the evidence.

Each scenario gets a fresh cluster, unless its suite can use the previous one (see `cluster_sharing`).
Whatever happens (a target that does not recover, Ctrl-C, a bug in the lab), every started process is stopped by its PID
and the observations made so far are kept.
"""

import asyncio
import gc
import os
import shutil
import sys
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any

import msgspec

from plasmacloud import __version__
from plasmacloud.base.errors import ConfigError, PlasmaError, reported_as
from plasmacloud.base.files.directories import contents
from plasmacloud.base.logging import configure_logging, get_logger
from plasmacloud.base.signals import stop_on_signals
from plasmacloud.base.tasks import cancel_all
from plasmacloud.lab.engine.cluster import Cluster
from plasmacloud.lab.engine.cluster_sharing import SpareCluster
from plasmacloud.lab.engine.coverage import Coverage
from plasmacloud.lab.engine.evidence import LAB_LOG, RUN, command_line, describe_run, write_manifest
from plasmacloud.lab.engine.plan import NETWORK, ScenarioPlan
from plasmacloud.lab.engine.recorder import LOGS, Recorder
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.engine.suite import AnyRig
from plasmacloud.lab.evaluation import judge_directory
from plasmacloud.lab.live_display import TICK_S, PlainDisplay
from plasmacloud.lab.registry.scenarios import cuts_network, find_scenario
from plasmacloud.lab.registry.suites import JUDGED_SUITES, SUITES, write_suite_reports
from plasmacloud.lab.registry.targets import find_target
from plasmacloud.lab.report.report import Report, build_report, write_report
from plasmacloud.lab.targets.service.rig import ServiceRig
from plasmacloud.lab.targets.service.target import ServiceTarget
from plasmacloud.lab.targets.service.target_file import described_target
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.events import Stopped

DATA = ".data"

Prepare = Callable[[ScenarioPlan, Recorder, Path], tuple[AnyRig, Coroutine[None, None, None]]]
"""Creates the rig for a plan, with a scratch directory, and the coroutine that drives it."""

log = get_logger("lab")


class ExternalRun(msgspec.Struct, frozen=True):
    """A run on a cluster that the lab has not started. ``command`` is its command line without secrets."""

    prepare: Prepare
    command: list[str]


class RunOutcome(msgspec.Struct, frozen=True):
    """A finished run: its report, and the SHA-256 of the manifest that seals the evidence."""

    report: Report
    manifest_sha256: str


def prepare_directory(root: Path) -> None:
    """Create the evidence directory. Raises `ConfigError` if that fails or the directory is not empty."""
    with reported_as(ConfigError, f"cannot create the directory {root}"):
        root.mkdir(parents=True, exist_ok=True)
        if contents(os.listdir(root)):
            raise ConfigError(f"{root} is not empty", hint="choose a new or empty directory with --out")


def run_plans(
    plans: Sequence[ScenarioPlan],
    root: Path,
    seed: int,
    display: PlainDisplay,
    coverage: Coverage | None = None,
    external: ExternalRun | None = None,
) -> RunOutcome:
    """Run all plans in order and write evidence, report and manifest below ``root``, which is empty."""
    names = [directory_name(plan) for plan in plans]
    assert len(set(names)) == len(names), "a scenario is planned twice on one target"
    info = describe_run(external.command if external else command_line(), seed, root, names, __version__, coverage)
    (root / RUN).write_bytes(msgspec.json.format(msgspec.json.encode(info), indent=1) + b"\n")
    display.open(plans)
    try:
        with (root / LAB_LOG).open("w", encoding="utf-8") as log:
            configure_logging("info", "text", log)
            judged = asyncio.run(_run_all(plans, root, display, external.prepare if external else _prepare))
    finally:
        configure_logging("warning", "text", sys.stderr)
        display.close()
        shutil.rmtree(root / DATA, ignore_errors=True)
    report, unreadable = build_report(root, judged)
    if unreadable:
        raise PlasmaError(f"the lab cannot read the evidence that it has just written: {unreadable[0]}")
    write_report(root, report)
    return RunOutcome(report, write_manifest(root))


def directory_name(plan: ScenarioPlan) -> str:
    """Return the evidence directory of a plan, relative to the root."""
    return plan.scenario if plan.scenario in JUDGED_SUITES else f"{plan.target}/{plan.scenario}"


async def _run_all(
    plans: Sequence[ScenarioPlan], root: Path, display: PlainDisplay, prepare: Prepare
) -> dict[Path, ScenarioResult]:
    """Run the plans, and return the result of each one that ran, keyed by its directory."""
    gc.collect()
    gc.freeze()  # Garbage collections during a measurement then scan only new objects.
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    stop_on_signals(stop.set, again=stop.set)  # Even after repeated signals, keep and evaluate the evidence.
    loop.set_exception_handler(_log_stray_error)
    judged: dict[Path, ScenarioResult] = {}
    spare = SpareCluster()
    try:
        for plan in plans:
            if stop.is_set():
                break
            display.begin(plan)
            await _run_one(plan, root, display, stop, spare, prepare)
            directory = root / directory_name(plan)
            judged[directory] = judge_directory(directory)
            if judged[directory].verdict is not Verdict.PASS:
                spare.discard()
            write_suite_reports(directory, judged[directory])
            display.end(judged[directory])
    finally:
        spare.discard()
    return judged


def _log_stray_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log an error from a task that is no longer awaited, such as a connection attempt to a killed node."""
    log.warning(
        "unhandled error in a background task", what=context.get("message"), error=repr(context.get("exception"))
    )


async def _run_one(
    plan: ScenarioPlan, root: Path, display: PlainDisplay, stop: asyncio.Event, spare: SpareCluster, prepare: Prepare
) -> None:
    """Run one scenario on one target. Afterwards, stop all its processes or leave them to ``spare``."""
    suite, recorder = SUITES.get(plan.scenario), Recorder(root / directory_name(plan), plan)
    if (reused := spare.offer(suite, plan, recorder)) is not None:
        rig, data = reused
        course = SUITES[plan.scenario].drive(rig)
    else:
        data = root / DATA / directory_name(plan)
        data.mkdir(parents=True)
        rig, course = prepare(plan, recorder, data)
    is_kept = False
    scenario = asyncio.create_task(course)
    stopping = asyncio.create_task(stop.wait())
    try:
        while not scenario.done() and not stop.is_set():
            display.tick(rig)
            await asyncio.wait({scenario, stopping}, timeout=TICK_S, return_when=asyncio.FIRST_COMPLETED)
        if rig.progress.results:
            display.tick(rig)
        if not scenario.done():
            await cancel_all(scenario)
            rig.record(Stopped, cause="user", reason="interrupted by a signal")
        else:
            _record_failure(rig, scenario.exception())
            is_kept = scenario.exception() is None and spare.keep(suite, rig)
    finally:
        stopping.cancel()
        await rig.stop()
        if not is_kept:
            shutil.rmtree(data, ignore_errors=True)


def _prepare(plan: ScenarioPlan, recorder: Recorder, data: Path) -> tuple[AnyRig, Coroutine[None, None, None]]:
    """Return the rig for a plan and the coroutine that drives it, without starting either."""
    suite = SUITES.get(plan.scenario)
    if suite is not None:
        own = suite.rig(plan, data, recorder)
        return own, suite.drive(own)
    what = find_scenario(plan.scenario)
    logs = recorder.directory / LOGS
    target = described_target(plan) or find_target(plan.target)
    cluster = Cluster(
        target,
        plan.nodes,
        data,
        logs,
        spares=what.spares,
        cuttable=cuts_network(plan),
        network=plan.options.get(NETWORK),
        supervised=what.syncs,
        cuts_power=what.cuts_power,
        small_disks=what.small_disks,
    )
    rig = (
        ServiceRig(plan, cluster, recorder, target)
        if isinstance(target, ServiceTarget)
        else Rig(plan, cluster, recorder)
    )
    return rig, what.drive(rig)


def _record_failure(rig: AnyRig, error: BaseException | None) -> None:
    """Record the error that ended the scenario as evidence. Re-raise errors that indicate a bug in the lab."""
    match error:
        case None:
            pass
        case WaitTimeout():
            rig.record(Stopped, cause="target", reason=f"{error}" + (f" ({error.hint})" if error.hint else ""))
        case PlasmaError():
            rig.record(Stopped, cause="lab", reason=str(error))
        case _:
            raise error
