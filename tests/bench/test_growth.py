"""The counts of the growth benchmark follow what was missed, and not the size of the disk."""

import pytest
from bench._filled_disk import replicated_disk
from bench._pool_growth import PoolOperations


@pytest.mark.slow
def test_a_reboot_costs_what_the_guest_has_written(tmp_path):
    with replicated_disk(tmp_path, size_mib=8, virtual_gib=4096) as disk:
        figures = dict(PoolOperations(disk, outage_s=1, rate=100).reboot())
    missed_mib = figures["sent MiB"] / figures["sent / missed"]
    later_mib = figures["writes/s"] * figures["s"] / 256  # A slow machine misses these too.
    assert figures["sent MiB"] <= 1.5 * (missed_mib + later_mib)
