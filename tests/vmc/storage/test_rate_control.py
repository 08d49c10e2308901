"""The resync rate follows the cluster's setting and the server's link, in all of its processes."""

from types import SimpleNamespace

import pytest

from plasmacloud.vmc.model.resync_rate import RESYNC_RATE_KEY
from plasmacloud.vmc.storage.builtin.engine.pacing import RateLimit
from plasmacloud.vmc.storage.builtin.server.rate_control import RateControl, automatic_rate


@pytest.mark.parametrize(("mbit", "rate"), [(25_000, 1_562_500_000), (1000, 100 << 20), (-1, 100 << 20)])
def test_the_automatic_rate_follows_the_nic_below_a_bridge(tmp_path, mbit, rate):
    (tmp_path / "lo/lower_eth0/device").mkdir(parents=True)
    (tmp_path / "lo/lower_tap0").mkdir()
    for name, speed in {"lo": 10_000, "lo/lower_tap0": 10_000, "lo/lower_eth0": mbit}.items():
        (tmp_path / name / "speed").write_text(f"{speed}\n")
    assert automatic_rate("127.0.0.1", tmp_path) == rate


def test_the_setting_of_the_cluster_reaches_a_worker_and_can_be_withdrawn():
    control, worker, memory = RateControl(7, "127.0.0.1:1"), RateLimit(0), memoryview(bytearray(16))
    control.limit.share(memory)
    worker.share(memory)
    for stored, rate in {b"9": 9, b"null": 7, b"0": 0, b"-1": 7}.items():
        control.follow({RESYNC_RATE_KEY: SimpleNamespace(value=b'{"bytes_per_s": %b}' % stored)})
        assert worker.rate == rate
