"""Only the times of an idle machine with default settings are published."""

import os

import pytest
from tools.other_load import others_cpu_s, why_verdict_only


def test_the_work_of_a_step_does_not_count_as_other_load(tmp_path):
    second = os.sysconf("SC_CLK_TCK")
    processes = {1: (0, 1, 500), 2: (0x208040, 500, 0), os.getpid(): (0, 500, 500), os.getpid() + 1: (0, 2, 4)}
    for pid, (flags, own_s, children_s) in processes.items():
        (folder := tmp_path / str(pid)).mkdir()
        times = f"{own_s * second} 0 0 {children_s * second}"
        (folder / "stat").write_text(f"{pid} (a) b) S 0 0 0 0 -1 {flags} 9 9 9 9 {times} 20 0")
    for pid, state in enumerate("ZI", os.getpid() + 2):  # a zombie, and the exiting init of a PID namespace
        (folder := tmp_path / str(pid)).mkdir()
        (folder / "stat").write_text(f"{pid} (qemu) {state} 1 0 0 0 -1 {0x400004} 9 9 9 9 {500 * second} 0 0 0 20 0")
    assert others_cpu_s(tmp_path) == 7


@pytest.mark.parametrize(
    ("others_s", "variable", "reason"),
    [
        (3, "PATH", ""),
        (30, "PATH", "other processes were busy"),
        (-30, "PATH", "other processes were busy"),
        (0, "PLASMA_QEMU", "the environment sets PLASMA_QEMU"),
    ],
)
def test_other_load_or_a_changed_setting_withholds_the_times(others_s, variable, reason):
    assert why_verdict_only(others_s, 100, [variable]) == reason
