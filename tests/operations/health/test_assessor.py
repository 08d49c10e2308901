"""One process assesses the cluster, and scrapes, consoles and requests cost the same at any size."""

import asyncio
import contextlib
import re
from collections import Counter
from unittest import mock

import pytest
from bench._recorded_cluster import recorded_cluster

from plasmacloud.cli.common.cloud.direct import DirectCloud
from plasmacloud.client import RangeResult, get
from plasmacloud.console.server.live import LivePages
from plasmacloud.identity.actor import Actor
from plasmacloud.identity.decisions import Decision
from plasmacloud.operations.api.backup_coverage_routes import BackupCoverageRoutes
from plasmacloud.operations.api.examination import examine
from plasmacloud.operations.health import assessor, snapshot_watcher
from plasmacloud.operations.health.published import read_published
from plasmacloud.operations.health.snapshot_watcher import follow
from plasmacloud.vmc.api.metrics import Metrics, get_metrics
from plasmacloud.vmc.model import inventory, records
from plasmacloud.vmc.model.assessment import SUMMARY
from plasmacloud.vmc.model.replica_status import SERVER_REPORTS
from plasmacloud.vmc.model.storage_records import PoolRecord
from plasmacloud.vmc.service import machine_loss, vms
from plasmacloud.vmc.service.projects.allocation import in_turn
from plasmacloud.vmc.service.protection import read_protections
from plasmacloud.vmc.service.store_health import Member, StoreHealth
from plasmacloud.vmc.service.vms.live_inventory import read_cluster, share_mirror
from support.memory_store import VirtualClient
from support.virtual_time import in_virtual_time, running


class Cluster(VirtualClient):
    """A store with recorded hosts, which counts the keys that are read, the decoded records and the simulations."""

    def __init__(self, monkeypatch, hosts=3):
        super().__init__(recorded_cluster([""] * hosts))
        self.write(records.POOLS + "default", PoolRecord(name="default", address="", images=("ticker",)))
        self.counts = Counter()
        for module, name in (machine_loss, "predict_failover"), (inventory, "_decode"):
            monkeypatch.setattr(module, name, self._counting(name, getattr(module, name)))

    def _counting(self, name, function):
        return lambda *arguments: self.counts.update([name]) or function(*arguments)

    async def txn(self, txn, *, timeout=None):
        answer = await super().txn(txn)
        self.counts["keys"] += sum(len(each.kvs) for each in answer.responses if isinstance(each, RangeResult))
        return answer

    async def cost(self, work):
        self.counts.clear()
        await work
        return dict(+self.counts)

    async def scrape(self):
        page = (await get_metrics.fn(self, Metrics(None), None, {"state": {}}, usage=False)).content.decode()
        return {name: float(value) for name, value in re.findall(r"(?m)^plasma_vmc_(\S+) (\S+)$", page)}

    @contextlib.asynccontextmanager
    async def assessed(self, candidates=1):
        async with running(*(assessor.run_assessor(self, f"api{number}") for number in range(candidates))) as tasks:
            await asyncio.sleep(2)
            yield tasks


@pytest.mark.parametrize("hosts", [5, 50])
@in_virtual_time
async def test_scrapes_and_requests_cost_the_same_at_any_size(monkeypatch, hosts):
    cluster = Cluster(monkeypatch, hosts)

    async def get_vm():
        now = await read_protections(cluster)
        assert now.of(now.inventory.vms["vm0000"]).protected

    async with cluster.assessed(candidates=3):
        assert cluster.counts["predict_failover"] == hosts
        assert await cluster.cost(cluster.scrape()) == {"keys": 1}
        assert await cluster.cost(DirectCloud(cluster, None).overview()) == {"keys": 2}
    async with share_mirror(cluster):
        await get_vm()
        assert await cluster.cost(get_vm()) == {}
        cluster.edit(records.VMS + "vm0001", priority=1)
        assert await cluster.cost(get_vm()) == {"_decode": 1, "predict_failover": 1}
        assert (await cluster.cost(vms.launch(cluster, "ticker", "new", network="lan"))).get("keys", 0) < 5


@in_virtual_time
async def test_the_doctor_uses_the_published_assessment_and_decodes_the_cluster_once(monkeypatch):
    cluster = Cluster(monkeypatch, 5)
    cluster.erase(records.SERVERS + "default/r01")
    unaided, once = await examine(cluster, None), await cluster.cost(read_cluster(cluster))
    async with cluster.assessed():
        assert await examine(cluster, None) == unaided
        cost = await cluster.cost(examine(cluster, None))
    assert (cost["_decode"], cost.get("predict_failover")) == (once["_decode"], None)
    assert any("r01" in repr(each) for each in unaided)


@in_virtual_time
async def test_the_backup_status_decodes_the_cluster_once_and_in_a_server_not_at_all(monkeypatch):
    cluster = Cluster(monkeypatch)

    async def status():
        coverage = await BackupCoverageRoutes.get_coverage.fn(None, cluster, mock.Mock(tls=None))
        assert "vms/vm0119" in {each.source for each in coverage.sources}

    assert (await cluster.cost(status()))["_decode"] == (await cluster.cost(read_cluster(cluster)))["_decode"]
    async with share_mirror(cluster):
        await status()
        assert "_decode" not in await cluster.cost(status())


@pytest.mark.parametrize("hosts", [2, 3])
@in_virtual_time
async def test_an_unchanged_cluster_is_published_once_and_scrapes_read_that(monkeypatch, hosts):
    cluster = Cluster(monkeypatch, hosts)
    async with cluster.assessed():
        cluster.write(SERVER_REPORTS + "default/r00", cluster.read(records.SERVERS + "default/r00"))
        revision = cluster.store.mvcc.revision
        await asyncio.sleep(70)
        assert cluster.store.mvcc.revision == revision
        assert await cluster.cost(cluster.scrape()) == {"keys": 1}


@in_virtual_time
async def test_a_missing_assessment_is_not_green_and_hides_no_lost_host(monkeypatch):
    cluster = Cluster(monkeypatch)
    async with cluster.assessed(candidates=2) as (first, _):
        first.cancel()
        await asyncio.sleep(10)
        page = await cluster.scrape()
        assert page["any_host_may_die"] == 1 < page["assessed_revision"]
    await asyncio.sleep(4)
    page = await cluster.scrape()
    assert page["any_host_may_die"] == page["assessed_revision"] == 0
    assert (await DirectCloud(cluster, None).overview()).verdict.may_die
    cluster.erase(records.ALIVE + "r00")
    assert (await cluster.scrape())['hosts{state="lost"}'] == 1


@pytest.mark.parametrize("fault", ["hung assessment", "stalled watch"])
@in_virtual_time
async def test_an_assessor_that_falls_behind_is_not_believed_and_withdraws_its_verdict(monkeypatch, fault):
    cluster = Cluster(monkeypatch)
    async with cluster.assessed():
        monkeypatch.setattr(asyncio, "to_thread", lambda *_: asyncio.Event().wait())
        if fault == "stalled watch":
            cluster.stall_watches()
        cluster.erase(records.ALIVE + "r00")
        assert not (await DirectCloud(cluster, None).overview()).verdict.may_die
        assert cluster.keys(SUMMARY)
        await asyncio.sleep(20)
        assert (await cluster.scrape())["assessed_revision"] == 0


@in_virtual_time
async def test_failing_assessors_do_not_load_the_records_back_to_back(monkeypatch):
    monkeypatch.setattr(assessor, "cluster_page", failing := mock.Mock(side_effect=ValueError))
    async with Cluster(monkeypatch, 2).assessed(candidates=10):
        await asyncio.sleep(13)
    assert failing.call_count == 2


@in_virtual_time
async def test_the_overview_covers_the_last_write_and_the_store_and_names_no_hidden_vm(monkeypatch):
    cluster = Cluster(monkeypatch)
    async with cluster.assessed():
        for wanted, name in (119, "vm0000"), (118, "vm0001"):
            cluster.edit(records.VMS + name, running=False)
            assert (await read_published(cluster, None)).overview.verdict.wanted == wanted
        assert not await read_published(cluster, StoreHealth(members=(Member("r00", True),), leader="r00"))
        for hidden in "vm0007", "another":
            user = Actor("ann", lambda _action, _project, name, hidden=hidden: Decision(allowed=name != hidden, why=""))
            assert bool(await read_published(cluster, None, user)) == (hidden == "another")
        member = Actor("bob", lambda _action, project, _name: Decision(allowed=project == "default", why=""))
        assert not await read_published(cluster, None, member)


@in_virtual_time
async def test_a_console_without_viewers_only_records_events_and_then_shows_the_published_verdict(monkeypatch):
    cluster = Cluster(monkeypatch)
    async with cluster.assessed(), follow(cluster, polls=False) as watcher:
        live = LivePages(watcher)
        async with running(live.run(cluster)):
            await asyncio.sleep(70)
            version = live.version
            cluster.erase(records.ALIVE + "r00")
            await asyncio.sleep(3)
            cluster.write(records.ALIVE + "r00", records.HostLease(incarnation="1"))
            cluster.erase(records.ALIVE + "r01")
            await asyncio.sleep(3)
            assert live.version == version
            assert "predict_failover" not in await cluster.cost(live.wake())
            assert live.scene.overview.verdict.headline == "r01 stopped responding"
            assert [each.name for each in live.scene.events if each.what == "has lost its lease"] == ["r01", "r00"]
            await asyncio.sleep(70)
            cluster.is_reachable, silent = False, StoreHealth(members=(Member("r00", False),), leader="")
            monkeypatch.setattr(snapshot_watcher, "read_store_health", mock.AsyncMock(return_value=silent))
            await live.wake()
            assert live.scene.overview.verdict.headline == "0 of 1 votes left"


@pytest.mark.parametrize("fault", [None, "stalled watch", "restored store"])
@in_virtual_time
async def test_a_server_reads_every_earlier_write(monkeypatch, fault):
    cluster = Cluster(monkeypatch, 2)
    backup = cluster.store.backup()
    async with share_mirror(cluster):
        for priority in 1, 2, 3, 4:
            if priority == 3 and fault == "stalled watch":
                cluster.stall_watches()
            if priority == 3 and fault == "restored store":
                cluster.store.put_back(backup)
            cluster.edit(records.VMS + "vm0000", priority=priority)
            assert (await vms.read_inventory(cluster)).vms["vm0000"].spec.priority == priority


@in_virtual_time
async def test_further_keys_have_the_revision_of_the_mirror(monkeypatch):
    cluster, key = Cluster(monkeypatch, 2), records.VMS + "vm0000"
    async with share_mirror(cluster):
        await read_cluster(cluster)
        cluster.reply_delay_s = lambda _txn: 0.5
        asyncio.get_running_loop().call_later(0.1, cluster.erase, key)
        now = await read_cluster(cluster, get(key))
        assert (now.inventory.vms["vm0000"].spec, dict(now.view)) == (None, {})


@pytest.mark.parametrize(("takes_s", "most"), [(4, 1), (60, 8)])
@in_virtual_time
async def test_creations_stay_in_their_queue_as_long_as_it_moves(takes_s, most):
    client, active, seen = mock.Mock(), [], []

    async def create():
        async with in_turn(client):
            active.append(None)
            seen.append(len(active))
            await asyncio.sleep(takes_s)
            active.pop()

    await asyncio.gather(*(create() for _ in range(8)))
    assert max(seen) == most
