"""Backfill, comparison, promotion and failback, between tenants of one real server and with a real Prometheus."""

import asyncio
import json
import shutil
import time

import pytest
from flare_cluster import FlareCluster, SiteTenant
from prometheus_server import Prometheus

from plasmacloud.client import Client
from plasmacloud.flaredb import records
from plasmacloud.operations.api.site_services import read_services
from served_cluster import http
from support.wait import DEADLINE_S, wait_until

HISTORY = {(str(n), 1000 * second): float(second) for n in range(4) for second in range(1, 6)}


@pytest.fixture(scope="module")
def flare(tmp_path_factory):
    with FlareCluster(
        tmp_path_factory.mktemp("sites"), "--copies", "1", "--no-monitoring", long_leases=True
    ) as cluster:
        cluster.start("n1")
        yield cluster


@pytest.fixture
def first(flare):
    tenant = SiteTenant(flare)
    yield tenant
    tenant.run("delete", "--yes")


@pytest.fixture
def second(flare, first):
    tenant = SiteTenant(flare)
    assert first.write(HISTORY) == 204
    first.forward_to(tenant)
    wait_until(lambda: tenant.samples() == HISTORY, "the history has arrived")
    assert "are equal" in first.run("compare")
    wait_until(lambda: first.ask("replication")["backfill_ms"] is None, "the progress is saved")
    yield tenant
    tenant.run("delete", "--yes")


@pytest.fixture
def prometheus(tmp_path):
    if not shutil.which("prometheus"):
        pytest.skip("needs Prometheus (Debian: prometheus)")
    server = Prometheus(tmp_path / "prometheus")
    yield server
    server.stop()


def differences(tenant):
    result = tenant.ask("compare")
    return [result[kind]["samples"] for kind in ("missing", "different", "extra")]


def test_the_status_of_the_site_has_the_lag_of_a_forwarded_tenant(flare, first, second):
    async def read():
        async with Client([flare.endpoint], timeout=DEADLINE_S) as client:
            return await read_services(client)

    (item,) = (item for item in asyncio.run(read()) if item.name == first.name)
    assert (item.kind, item.role, item.lag_s is None) == ("metrics", "primary", False)


def test_a_returning_site_overwrites_nothing_and_gets_its_role_back(flare, first, second):
    assert "never promoted" in first.run("switchover", code=1)
    first.run("replicate", "--stop")  # as if the link were down, so that it misses the promotion
    second.run("promote", "--yes")
    newer, unsent = {("0", 1000): -1.0, ("0", 7000): 7.0}, {("0", 6000): 6.0}
    assert second.write(newer) == first.write(unsent | {("0", 1000): 99.0}) == 204
    for term, status in (("0/0", 412), ("1/1", 412), ("nonsense", 400)):
        headers = {"X-Scope-OrgID": second.name, "X-FlareDB-Term": term}
        assert http(f"{flare.url()}/write", b"late v=1", headers)[0] == status
    first.forward_to(second)
    first.wait_for("role", "fenced")
    assert differences(first) == [1, 1, 1]
    wait_until(lambda: first.write({}) == 503, "the fenced site refuses clients")

    second.forward_to(first)
    first.wait_for("role", "standby")
    assert "1 samples exist only at the other site" in second.run("switchover", code=1)
    wait_until(lambda: second.write({}) == 204, "the refused failback has ended its pause")
    assert second.samples() == HISTORY | newer

    flare.run("kv", "put", records.KNOWN + "n2", json.dumps({"id": 2, "path": "", "identity": ""}))
    assert "--stopped n2" in second.run("switchover", "--keep-extra", code=1)
    second.run("switchover", "--keep-extra", "--stopped", "n2")
    flare.run("kv", "del", records.KNOWN + "n2")
    assert second.write({}) == 503
    second.run("switchover")
    later = {("1", 8000): 8.0}
    wait_until(lambda: first.write(later) == 204, "the first site accepts clients")
    wait_until(lambda: second.samples() == first.samples() == HISTORY | newer | unsent | later, "the sites are equal")
    assert "are equal" in first.run("compare")

    second.run("delete", "--yes")  # Its replacement must be filled, and must be able to fence the current epoch.
    SiteTenant(flare, second.name)
    wait_until(lambda: second.samples() == first.samples(), "the empty site is filled")
    second.run("promote", "--yes")
    first.wait_for("role", "fenced")


def test_refused_samples_are_counted_until_the_operator_clears_them(flare, first, second):
    second.run("set", "--max-series", "4")
    second.samples()  # A read brings the store's settings up to date.
    assert first.write({("0", 6000): 1, ("new", 6000): 1, ("new", 7000): 1}) == 204
    wait_until(lambda: "refused 2 samples" in str(flare.status()["problems"]), "status shows the refusal")
    assert "limited to 4 active series" in first.run("replication", code=1)
    assert differences(first) == [2, 0, 0]
    assert "Refused" not in first.run("replication", "--clear-refused", code=None)


def test_a_tenant_restored_from_a_backup_does_not_overwrite_its_destination(flare, first, second):
    # These are the writes of --disks-lost. Without the first, the surviving region could repair the record.
    flare.run("kv", "put", f"{records.ABANDONED}{first.record()['regions'][0]['founders'][0]}", "")
    flare.run("kv", "put", records.TENANTS + first.name, json.dumps(first.record() | {"regions": []}))
    wait_until(lambda: first.record()["regions"], "the tenant has a new, empty region")
    first.wait_for("error", "restored from a backup")
    assert first.write({("0", 1000): 99.0}) == 204
    first.forward_to(second)  # Repeating the command does not lift the hold.
    first.wait_for("error", "restored from a backup")
    assert differences(first) == [0, 1, len(HISTORY) - 1]
    second.run("promote", "--yes")
    second.forward_to(first)
    wait_until(lambda: first.samples() == second.samples() == HISTORY, "the restored site has the newer values")


def test_prometheus_is_filled_from_two_regions_and_again_after_losing_its_disk(first, prometheus):
    first.run("set", "--regions", "2")
    wait_until(lambda: len(first.record()["regions"]) == 2, "the tenant is split")
    end_ms, config = int(time.time() - 60) * 1000, {"global": {"external_labels": {"site": "b"}}}
    written = {(str(n), end_ms - step * 300_000): float(step) for n in range(8) for step in range(60)}
    assert first.write(written) == 204
    prometheus.start_empty(config)
    first.run("replicate", f"{prometheus.url}/api/v1/write")
    wait_until(lambda: prometheus.samples("load") == written, "Prometheus has five hours of history")

    repeated, corrected, new = {("0", end_ms - 300_000): 1.0}, {("1", end_ms): -1.0}, {("2", end_ms + 1): 1.0}
    assert first.write(repeated | corrected | new) == 204
    first.wait_for("refusals", "duplicate sample")
    wait_until(lambda: prometheus.samples("load") == written | new, "the changes of both regions have arrived")
    assert [each["samples"] for each in first.ask("replication")["refusals"]] == [1]
    assert differences(first) == [0, 1, 0]

    prometheus.stop()
    assert first.write({("3", end_ms + 2): 2.0}) == 204
    prometheus.start_empty(config)
    wait_until(lambda: prometheus.samples("load") == first.samples(), "the emptied Prometheus has everything again")
    assert "are equal" in first.run("compare")
    assert not first.ask("replication")["refusals"]


@pytest.mark.release("third-party")
def test_prometheus_as_a_sender_loses_nothing_while_its_site_is_the_standby(flare, prometheus):
    # The Prometheus of Debian 12 does not send custom headers, so it can write only to the default tenant.
    first, second = SiteTenant(flare, "default"), SiteTenant(flare)
    first.forward_to(second)
    scrape = {"job_name": "self", "scrape_interval": "500ms", "static_configs": [{"targets": [prometheus.address]}]}
    remote = {"url": f"{flare.url()}/api/v1/write", "queue_config": {"batch_send_deadline": "200ms"}}
    prometheus.start_empty({"scrape_configs": [scrape], "remote_write": [remote]})

    def wait_for_scrapes():
        count = len(prometheus.samples("up"))
        wait_until(lambda: len(prometheus.samples("up")) > count + 3, "Prometheus has scraped again")

    wait_until(lambda: flare.samples("up", tenant=second.name), "scrapes reach the second site")
    second.run("promote", "--yes")
    wait_for_scrapes()
    second.forward_to(first)
    first.wait_for("role", "standby")
    wait_for_scrapes()
    second.run("switchover", "--keep-extra")
    scraped = prometheus.samples("up").items()
    wait_until(lambda: scraped <= flare.samples("up", tenant=second.name).items(), "every scrape is at both sites")
    prometheus.stop()
    assert "are equal" in first.run("compare")
