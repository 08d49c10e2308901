"""The counts of the growth benchmark follow what was missed, and not the size of the disk."""

import contextlib
from types import SimpleNamespace

import pytest
from bench._filled_disk import replicated_disk
from bench._pool_growth import PoolOperations
from bench.harness import BenchError
from tools.manual.benchmark_tables import to_markdown
from tools.manual.figures import published_part

from bench import growth


@pytest.mark.slow
def test_a_reboot_costs_what_the_guest_has_written(tmp_path):
    with replicated_disk(tmp_path, size_mib=8, virtual_gib=4096) as disk:
        figures = dict(PoolOperations(disk, outage_s=1, rate=100).reboot())
    missed_mib = figures["sent MiB"] / figures["sent / missed"]
    later_mib = figures["writes/s"] * figures["s"] / 256  # A slow machine misses these too.
    assert figures["sent MiB"] <= 1.5 * (missed_mib + later_mib)


def run_outages(monkeypatch, file_system):
    """Run the benchmark without servers. Each operation reports the disk's size in GiB."""
    monkeypatch.setattr("sys.argv", ["growth", "--operations", "reboot", "power-cut", "site-catch-up"])
    monkeypatch.setattr(growth, "file_system_of", lambda _: file_system)
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=100 << 30))
    monkeypatch.setattr(growth, "replicated_disk", lambda _, __, virtual_gib: contextlib.nullcontext(virtual_gib))
    monkeypatch.setattr(growth, "PoolOperations", lambda disk, _: disk)
    monkeypatch.setattr(growth, "site_catch_up", lambda disk, _: [("GiB", disk)])
    for name in ("reboot", "power-cut"):
        monkeypatch.setitem(growth.POOL_OPERATIONS, name, lambda disk: [("GiB", disk)])
    growth.main()


def test_each_outage_is_published_for_both_virtual_sizes_with_the_file_system(monkeypatch, capsys):
    run_outages(monkeypatch, "xfs")
    lines = to_markdown("growth", published_part(capsys.readouterr().out)).splitlines()
    assert "- The pools are on xfs." in lines
    for name in ("reboot", "power-cut", "site-catch-up"):
        assert {f"|{name}, base |4.00|", f"|{name}, 4096 GiB disk |4096|"} <= set(lines)


def test_a_disk_that_would_exhaust_ext4_without_a_journal_is_refused(monkeypatch):
    with pytest.raises(BenchError, match="ENOSPC"):
        run_outages(monkeypatch, "ext4 without a journal")
