"""From the consoles' output and the flush probe to the verdict of an acceptance test."""

import asyncio
import errno
from unittest.mock import AsyncMock, Mock

import pytest

from plasmacloud.acceptance import rig as rig_module
from plasmacloud.acceptance.consoles import RemoteCommits
from plasmacloud.acceptance.plan import Options, Plan
from plasmacloud.acceptance.power_cut import FlushWriter
from plasmacloud.acceptance.steps import run_steps
from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.cluster.acceptance import flush_probe
from plasmacloud.cluster.acceptance.flush_probe import FlushProbe, must_survive
from plasmacloud.cluster.acceptance.messages import FlushWrite
from plasmacloud.cluster.machine_client import MachineRefused
from plasmacloud.common.tasks.recorder import TaskRecorder
from plasmacloud.common.tasks.records import OpenTask, new_task
from plasmacloud.guests.linux import DiskReport, TransactionRange
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.evaluation import judge_directory
from plasmacloud.lab.targets.cluster.acceptance.checks import check_flushes
from plasmacloud.lab.targets.cluster.acceptance.observations import FlushResult, Step
from plasmacloud.lab.targets.vmc.linux.observations import INSPECTIONS, Inspection
from plasmacloud.verify.checks import Verdict
from plasmacloud.verify.files import encode_lines

BEFORE = b"BOOT 1 found transaction 0 of boot 0.\nCOMMIT 1 in boot 1.\n"
AFTER = b"BOOT 2 found transaction 2 of boot 1.\nCOMMIT 3 in boot 2.\n"


@pytest.mark.parametrize(
    ("late_output", "verdict"),
    [
        (b"COMMIT 2 in boot 1.\n", Verdict.PASS),
        (BEFORE, Verdict.PASS),
        (b"COMMIT 2 in boot 1.\nCOMMIT 3 in boot 1.\n", Verdict.FAIL),
    ],
    ids=["delayed-line", "log-read-again", "second-writer"],
)
def test_late_output_of_a_frozen_host_fails_only_if_the_next_boot_lacks_it(tmp_path, late_output, verdict):
    steps = {"h1": (Step.FREEZE,)}
    plan = Plan(options=Options(), members=("h1",), steps=steps, other_vms={}, tests_backup=True, untested=[])
    recorder = Recorder(tmp_path, plan.for_lab())
    commits = RemoteCommits("guest", recorder, None, tuple)
    for second, (host, output) in enumerate([("h1", BEFORE), ("h2", AFTER), ("h1", late_output)], 1):
        commits.take(host, output, second * 10**9)
    assert commits.newest["guest"].boot == 2
    commits.file_ticks(["guest"])
    recorder.flush()
    ranges = TransactionRange(1, 2, 1), TransactionRange(3, 3, 2)
    disk = DiskReport(fsck_ok=True, fsck_output="", integrity="ok", transactions=ranges)
    (tmp_path / INSPECTIONS).write_bytes(encode_lines([Inspection(1, "guest", "h2", 4 * 10**9, disk)]))
    verdicts = {check.name: check.verdict for check in judge_directory(tmp_path).checks}
    assert verdicts["rpo"] is verdicts["one-writer"] is verdict
    assert verdicts["completed"] is verdicts["restore"] is verdicts["cleanup"] is Verdict.INCONCLUSIVE


def test_the_flush_probe_finds_the_drive_that_went_back_in_time(tmp_path, monkeypatch):
    monkeypatch.setattr(flush_probe, "SLOTS", 4)
    honest, lying = drives = [tmp_path / "honest", tmp_path / "lying"]
    for drive in drives:
        drive.mkdir()
    probe = FlushProbe("h1", tmp_path)
    probe.begin("a", drives)
    (file,), states = lying.iterdir(), {}
    for number in range(1, 8):  # The acknowledgement of the last block is lost with the power.
        probe.write(FlushWrite("a", number))
        states[number] = file.read_bytes()
    file.write_bytes(states[5])

    rebooted = FlushProbe("h1", tmp_path)
    with pytest.raises(ConfigError, match="restarted"):
        rebooted.write(FlushWrite("a", 7))
    lost = {drive: set(must_survive(6)) - set(intact) for drive, intact in rebooted.read("a").items()}
    assert lost == {str(honest): set(), str(lying): {6}}
    assert not any(rebooted.read("another-probe").values())
    rebooted.remove()
    assert sorted(tmp_path.rglob("*")) == drives


@pytest.mark.parametrize(
    ("lost", "planned_cuts", "verdict"), [(0, 1, Verdict.PASS), (0, 2, Verdict.INCONCLUSIVE), (1, 2, Verdict.FAIL)]
)
def test_flushes_pass_only_if_every_power_cut_has_lost_nothing(lost, planned_cuts, verdict):
    assert check_flushes([FlushResult(1, "h2", "/pool", 50, lost)], planned_cuts).verdict is verdict


def probe_flushes(directories, intact):
    """Judge a machine that probes ``directories``, and has the blocks ``intact`` after the power cut."""
    rig = Mock(trial=1)
    rig.members.urls, rig.members.client.call = {"h2": ""}, AsyncMock(side_effect=[directories, intact])
    writer = FlushWriter(rig, "h2")
    asyncio.run(writer.write())
    return check_flushes(asyncio.run(writer.read_back()), 1)


def test_a_machine_without_data_drives_is_not_reported_to_lie_about_flushes():
    check = probe_flushes([], {})
    assert (check.verdict, check.measured) == (Verdict.PASS, "0 of 0 flushed blocks lost; h2 has no data drive")


def test_a_machine_that_has_lost_its_list_of_probed_drives_fails():
    assert probe_flushes(["/pool"], {}).verdict is Verdict.FAIL


@pytest.mark.parametrize(
    ("status", "intact", "verdict"),
    [
        (Mock(boot_id="before"), [1], Verdict.INCONCLUSIVE),
        (Mock(boot_id="before"), [], Verdict.FAIL),
        (Mock(boot_id="after"), [1], Verdict.PASS),
        (ConfigError("no answer"), [1], Verdict.PASS),
    ],
    ids=["still-powered", "still-powered-and-lying", "rebooted", "lost-power"],
)
def test_flushes_do_not_pass_if_the_probe_stopped_while_the_machine_had_power(status, intact, verdict):
    rig, refusal = Mock(trial=1), MachineRefused("h2", 400, b'{"detail": "Input/output error"}')
    rig.members.urls, rig.members.status = {"h2": ""}, AsyncMock(side_effect=[status])
    rig.members.client.call = AsyncMock(side_effect=[["/pool"], refusal, {"/pool": intact}])
    writer = FlushWriter(rig, "h2")
    asyncio.run(writer.keep_writing("before"))
    check = check_flushes(asyncio.run(writer.read_back()), 1)
    assert check.verdict is verdict
    assert "Input/output error" in rig.say.call_args.args[0]
    assert ("Input/output error" in str(check.findings)) == (verdict is not Verdict.PASS)


@pytest.fixture
def started_rig(tmp_path, monkeypatch):
    """A rig whose test has begun, on a mock of the cluster."""
    for name in ("Members", "ProjectManager"):
        monkeypatch.setattr(rig_module, name, Mock(return_value=AsyncMock()))
    monkeypatch.setattr(rig_module, "audit", AsyncMock())
    plan = Plan(options=Options(), members=("h1",), steps={}, other_vms={}, tests_backup=True, untested=[])
    rig = rig_module.AcceptanceRig(plan, Mock(), tmp_path, Mock(), Recorder(tmp_path, plan.for_lab()), tmp_path, Mock())
    rig._turn, rig._task = Mock(lost=asyncio.Event()), TaskRecorder(OpenTask(new_task("acceptance", "a", "cluster")))
    return rig


@pytest.mark.parametrize(("verdict", "state"), [(Verdict.INCONCLUSIVE, "cancelled"), (Verdict.FAIL, "failed")])
def test_an_interrupted_test_is_cancelled_unless_it_has_failed(started_rig, monkeypatch, verdict, state):
    monkeypatch.setattr(rig_module, "judge_directory", lambda _: Mock(verdict=verdict))
    started_rig.start = AsyncMock(side_effect=asyncio.CancelledError)
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(run_steps(started_rig))
    asyncio.run(started_rig.stop())
    assert started_rig._task.finish(None).task.state == state


def test_the_project_is_removed_although_the_evidence_cannot_be_written(started_rig):
    started_rig.recorder.append = Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))
    with pytest.raises(StorageError, match=r"no verdict.*No space left"):
        asyncio.run(started_rig.stop())
    started_rig._projects.remove.assert_awaited_once()
    assert rig_module.audit.await_args.args[2] == "end"
