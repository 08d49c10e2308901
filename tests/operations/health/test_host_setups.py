"""The forecast of a drain, and the findings of `plasma doctor` about real servers."""

import struct

import pytest
from msgspec.structs import replace

from plasmacloud.operations.health.doctor_checks import DoctorInputs, run_checks
from plasmacloud.sim.vms.cluster import Cluster
from plasmacloud.vmc.host.checks.setup import link_outages
from plasmacloud.vmc.host.checks.uplinks import Link
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.model.migration_settings import SETTINGS_KEY, MigrationSettings
from plasmacloud.vmc.model.records import NOT_CONVERGING, Departure, HostSetup
from plasmacloud.vmc.service.drain_forecast import forecast_drain

SETUP = HostSetup(physical_mib=512 << 10, lease_s=3, stop_timeout_s=30)


def read(cluster):
    return InventoryReader().read(cluster.store.view)


def servers(**setup):
    """Return two large hosts, with a database of 256 GiB on h1."""
    cluster = Cluster(2, alike=True)
    for name, host in read(cluster).hosts.items():
        cluster.put(records.HOSTS + name, replace(host.record, memory_mib=500 << 10, setup=replace(SETUP, **setup)))
    cluster.launch("db", memory_mib=256 << 10)
    cluster.settle()
    return cluster


def migrated(cluster, **facts):
    cluster.put(records.DEPARTURES + "db", Departure(uuid="uuid-of-db", generation=1, host="h2", **facts))


def findings(cluster, **inputs):
    advice = run_checks(DoctorInputs(now_s=0, inventory=read(cluster), stops_migrate=True, **inputs))
    return "; ".join(each.says for each in advice if each.subject == "h1")


def test_the_forecast_follows_the_measured_rate_and_the_bandwidth_limit():
    cluster = servers()
    assert "assumed" in forecast_drain(read(cluster), "h1").sentences()[0]
    migrated(cluster, copied_bytes=300 << 30, elapsed_ms=150_000, complete=True)
    assert forecast_drain(read(cluster), "h1").seconds == 151
    cluster.put(SETTINGS_KEY, MigrationSettings(bandwidth=1 << 30))
    assert forecast_drain(read(cluster), "h1").seconds == 301
    migrated(cluster, problem=NOT_CONVERGING)
    assert forecast_drain(read(cluster), "h1").sentences()[1].endswith("did not converge: db")


def test_a_reboot_is_reported_if_a_guest_could_not_leave_before_its_shutdown():
    cluster = servers()
    assert findings(cluster) == ""
    cluster.order("db", stop_timeout_s=1200.0)
    assert "shut down db in a reboot, which allows 5 minutes for migrations that take about 15 min" in findings(cluster)
    migrated(cluster, copied_bytes=256 << 30, elapsed_ms=128_000, complete=True)
    assert findings(cluster) == ""


def test_swap_and_overcommitted_memory_are_reported():
    assert "of swap" in findings(servers(swap_mib=8192))
    assert "lower [host] memory" in findings(servers(physical_mib=384 << 10))


@pytest.mark.parametrize(
    ("kind", "settings", "port", "lease_s", "length"),
    [
        ("bond", {1: 1, 3: 100}, "", 0, ""),
        ("bond", {1: 1, 3: 100, 5: 5000}, "", 0, "for 5.1 s"),
        ("bond", {1: 1, 7: 2000}, "", 0, "for 6 s"),
        ("bond", {1: 1}, "", 60, "indefinitely"),
        ("bond", {1: 4, 3: 100}, "", 10, "for 90 s"),
        ("bond", {1: 4, 3: 100, 21: 1}, "", 0, "for 3 s"),
        ("bond", {1: 4, 3: 100, 21: 1}, "", 10, ""),
        ("bridge", {1: 1500, 3: 2000, 5: 1}, "bond", 0, "for 50 s"),
        ("bridge", {1: 1500, 3: 2000, 5: 1}, "tun", 0, ""),
        ("bridge", {1: 1500, 3: 2000, 5: 0}, "", 0, ""),
    ],
)
def test_links_that_recover_more_slowly_than_the_lease_are_reported(kind, settings, port, lease_s, length):
    encoded = b"".join(struct.pack("HHI", 8, key, value) for key, value in settings.items())
    outages = dict(link_outages([Link(1, "up0", kind, settings=encoded), Link(2, "port", port, master=1)]))
    said = findings(servers(link_outages_s=outages), lease_s=lease_s)
    assert length in said if length else not said
