"""The doctor reports each upcoming problem with a remedy, and nothing on a healthy cluster."""

import inspect
from types import SimpleNamespace

import msgspec
import pytest

from plasmacloud.backup.records import Report
from plasmacloud.cli.status.doctor import doctor
from plasmacloud.cluster.records import MachineStatus
from plasmacloud.cluster.supervisor.machine_state import RoleReport
from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.doctor_checks import DAY_S, DoctorInputs, Space, run_checks
from plasmacloud.vmc.model.storage_records import DiskServer

NOW_S = 1_800_000_000.0
GIB = 2**30


def at(days: float) -> int:
    return int((NOW_S + days * DAY_S) * 1e9)


MACHINE = MachineStatus(
    name="n1", program="0.2.0", url="https://10.0.0.1:7300", certificate_until_ns=at(300), closed=True
)
BACKUP = Report(machine="n1", folder="/mnt/nas", last_ns=at(-1), proven_ns=at(-1), every_s=DAY_S)
WELL = DoctorInputs(
    now_s=NOW_S,
    machines=(MACHINE,),
    clocks_s={"n1": -0.7},
    programs={"n1": "0.2.0"},
    space={"n1:2379": Space(GIB, 8 * GIB)},
    pools=(DiskServer(name="s1", pool="default", address="n1:1", free_bytes=100 * GIB),),
    backups=(BACKUP,),
)


def changed(record: msgspec.Struct, **facts: object) -> object:
    return msgspec.structs.replace(record, **facts)


def findings_for(**facts: object) -> list[str]:
    found = run_checks(msgspec.structs.replace(WELL, **facts))
    assert all(each.command for each in found)
    return [f"{each.subject} {each.says}" for each in found]


def test_a_healthy_cluster_has_no_findings() -> None:
    assert findings_for() == []


@pytest.mark.parametrize(
    ("facts", "words"),
    [
        ({"backups": ()}, "the store was never backed up"),
        ({"backups": (changed(BACKUP, proven_ns=0),)}, "has no backup that was verified"),
        ({"backups": (changed(BACKUP, proven_ns=at(-9)),)}, "last verified backup 9 days ago"),
        ({"backups": (changed(BACKUP, problem="disk full"),)}, "n1 cannot back up to /mnt/nas: disk full"),
        ({"space": {"n1:2379": Space(7 * GIB, 8 * GIB)}}, "7.0 GiB of 8.0 GiB used"),
        ({"pools": (changed(WELL.pools[0], free_bytes=GIB),)}, "s1 has only 1.0 GiB left"),
        ({"silent": ("n3",)}, "n3 belongs to this cluster but is not reporting"),
        ({"clocks_s": {"n2": 75.0}}, "n2 has a clock that is 1m15s ahead"),
        ({"clocks_s": {"n2": -4.0}}, "n2 has a clock that is 4.00s behind"),
        ({"machines": (changed(MACHINE, certificate_until_ns=at(5.5)),)}, "which expires in 5 days"),
        ({"machines": (changed(MACHINE, certificate_until_ns=at(-2)),)}, "which has expired"),
        ({"machines": (changed(MACHINE, public_until_ns=at(5.5)),)}, "n1.public.crt, which expires in 5 days"),
        ({"programs": {"n1": "0.10.0", "n2": "0.9.0"}}, "n1 and n2 run an older release than 0.10.0"),
        ({"level_obstacle": "n2 lags"}, "The upgrade is unfinished, because n2 lags"),
        ({"programs": {"n2": "0.1.0"}}, "n2 runs an older release than 0.2.0"),
        (
            {"machines": (changed(MACHINE, roles=(RoleReport(name="host", state="ready", restarts=6),)),)},
            "n1 has restarted its host role 6 times",
        ),
    ],
)
def test_each_upcoming_problem_gives_one_finding(facts: dict[str, object], words: str) -> None:
    (found,) = findings_for(**facts)
    assert words in found


def test_a_schedule_says_how_old_a_backup_may_be() -> None:
    hourly = changed(BACKUP, every_s=3600.0, proven_ns=at(-1.2))
    by_hand = changed(BACKUP, every_s=0.0, proven_ns=at(-6))
    assert findings_for(backups=(hourly,))
    assert findings_for(backups=(by_hand,)) == []


def test_a_host_that_has_fallen_back_to_emulation_is_reported() -> None:
    findings = run_checks(DoctorInputs(now_s=0, hosts_without_kvm=("h2",)))
    assert [it.subject for it in findings if "cannot use KVM" in it.says] == ["h2"]


@pytest.mark.parametrize(("without_kvm", "exit_code"), [((), 0), (("h2",), 1)])
def test_a_suggestion_is_printed_but_does_not_change_the_exit_code(without_kvm, exit_code, capsys):
    suggestion = Advice(subject="a drive", says="is not encrypted", command="lsblk", optional=True)
    findings = [*run_checks(changed(WELL, hosts_without_kvm=without_kvm)), suggestion]
    settings = SimpleNamespace(output="table", run=lambda _: findings)
    assert inspect.unwrap(doctor.callback)(settings) == exit_code
    assert "lsblk" in capsys.readouterr().out


def test_old_restarts_of_a_stable_role_are_not_reported() -> None:
    machine = changed(MACHINE, roles=(RoleReport(name="host", state="ready", restarts=6, is_stable=True),))
    advice = run_checks(DoctorInputs(now_s=0.0, machines=(machine,)))
    assert "plasmarolerestarts" not in [each.runbook for each in advice]
