"""A FlareDB store: its replicas, its HTTP API and, while it is elected, the placement driver and background jobs."""

import asyncio
import contextlib
import hashlib
import random
import secrets
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping
from pathlib import Path

import msgspec
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.free_space import Fullness, measure
from plasmacloud.base.logging import get_logger
from plasmacloud.base.metrics import Metrics
from plasmacloud.base.release_levels import encode_registration
from plasmacloud.base.tasks import run_until_first_ends
from plasmacloud.base.tls import ClientTls
from plasmacloud.client import Client, Leadership, Txn, missing, put
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.http_client import Url
from plasmacloud.common.http_api.listener import bind
from plasmacloud.common.http_api.peer_access import PeerAccess
from plasmacloud.control.cluster_level import check_release, keep_level
from plasmacloud.control.duties import announce, repeat, run_as_leader, this_hour, wait_for_store
from plasmacloud.control.zone_records import REFRESH_S, read_zone
from plasmacloud.flaredb import records
from plasmacloud.flaredb.api.data_server import serve_data
from plasmacloud.flaredb.api.gateway import MetricsGateway
from plasmacloud.flaredb.api.request import MetricsBackend
from plasmacloud.flaredb.health import judge_metrics
from plasmacloud.flaredb.jobs.forwarding import SampleForwarder
from plasmacloud.flaredb.jobs.placement_driver import PlacementDriver
from plasmacloud.flaredb.jobs.region_merge import merge_regions
from plasmacloud.flaredb.jobs.retention import RetentionJob
from plasmacloud.flaredb.jobs.scraper import SeriesFeed, scrape
from plasmacloud.flaredb.jobs.usage_history import record_usage
from plasmacloud.flaredb.node.allocator import release_memory, reuse_memory
from plasmacloud.flaredb.node.peers import StoreLinks
from plasmacloud.flaredb.node.querier import Querier
from plasmacloud.flaredb.node.region_store import RegionStore
from plasmacloud.flaredb.node.replica_maintenance import ReplicaMaintenance
from plasmacloud.flaredb.node.replica_reports import ReplicaReporter
from plasmacloud.flaredb.node.router import RegionRouter
from plasmacloud.flaredb.node.sample_writer import SampleWriter
from plasmacloud.flaredb.node.store_directory import StoreDirectory
from plasmacloud.flaredb.node.store_identity import claim_directory, remember
from plasmacloud.flaredb.operations import create_tenant
from plasmacloud.flaredb.own_metrics import health_tenant
from plasmacloud.flaredb.placement import RegionPlacement
from plasmacloud.flaredb.records import MetricsStore, RegionMap, Tenant
from plasmacloud.flaredb.rules.reports import RuleQuery
from plasmacloud.flaredb.rules.rule_file import read_rules
from plasmacloud.flaredb.rules.runner import RuleRunner
from plasmacloud.flaredb.sites.write_gate import WriteGate
from plasmacloud.flaredb.storage.native import load_kernels
from plasmacloud.identity.verifier import open_verifier_at_once
from plasmacloud.rpc.bulk import serve_bulk

log = get_logger("flaredb")


class Monitoring(msgspec.Struct, frozen=True, kw_only=True):
    """Settings for monitoring the platform.

    ``discover`` returns each machine's URL; ``rules`` is a rule file's text. ``usage`` returns the usage of VMs,
    hosts and pools in Prometheus' text format.
    """

    discover: Callable[[Client], Awaitable[Mapping[str, str]]]
    rules: str
    tls: ClientTls | None
    usage: Callable[[Client], Awaitable[bytes]] | None = None


class FlareConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a store, as described by `plasma flaredb serve --help`."""

    name: str
    data_dir: Path
    access: Access
    peer: PeerAccess
    iam: bool
    copies: int
    rebuild_after_s: float
    seal_every_s: float
    alert_urls: tuple[Url, ...]
    monitoring: Monitoring | None


async def serve(client: Client, config: FlareConfig) -> None:
    """Run a store until cancelled. May raise `ConfigError`, `ClientError` or `StorageError`."""
    sys.setswitchinterval(0.001)  # the event loop can wait this long for the GIL after every system call
    reuse_memory()
    async with contextlib.AsyncExitStack() as stack:
        for address in (config.access.listen, config.peer.listen):
            bind(address).close()
        await wait_for_store(lambda: check_release(client))
        secret = await wait_for_store(lambda: _found(client, config))
        mirror = await wait_for_store(lambda: stack.enter_async_context(client.mirror([records.PREFIX])))
        now, path = RegionMap(mirror.view), config.data_dir.absolute()
        others = [each for each in now.stores.values() if each.peer != str(config.peer.listen)]
        _refuse_twins([each for each in others if each.name == config.name])
        identity = claim_directory(path, known := now.known.get(config.name))
        directory = StoreDirectory(path, int.from_bytes(hashlib.sha256(secret).digest()[:6]))
        stack.callback(directory.wal.close)
        links = StoreLinks(directory.label.id, mirror, secret, config.peer.client_tls)
        stack.callback(links.close)
        _refuse_twins([each for each in others if each.id == links.own])
        record = remember(now, known, path, identity, links.own)
        await wait_for_store(lambda: client.put(records.KNOWN + config.name, record))
        await asyncio.to_thread(load_kernels, path / "cache")
        running = _RunningStore(client, config, RegionStore(directory, links))
        await stack.enter_async_context(
            serve_bulk(bind(config.peer.listen), links.answer, secret, config.peer.server_tls)
        )
        verifier = await stack.enter_async_context(open_verifier_at_once(client)) if config.iam else None
        gateway = MetricsGateway(running.backend, config.access, verifier, Metrics(running.collect).render)
        await stack.enter_async_context(serve_data(bind(config.access.listen), gateway.handle, config.access.tls))
        log.info("FlareDB store is serving", url=config.access.url, store=links.own)
        await running.run()


def _refuse_twins(twins: list[MetricsStore]) -> None:
    for other in twins:
        raise ConfigError(f"store {other.name} at {other.peer} has the same name or a copy of this directory")


async def _found(client: Client, config: FlareConfig) -> bytes:
    """Create the stores' shared secret and the default tenant if they are missing, and return the secret."""
    await client.txn(Txn().when(missing(records.SECRET)).then(put(records.SECRET, secrets.token_hex(32))))
    is_new = await create_tenant(client, Tenant(name=records.DEFAULT_TENANT, copies=config.copies, last_wins=True))
    if is_new and config.monitoring is not None:
        await create_tenant(client, health_tenant(config.copies))
    return (await client.get(records.SECRET)).kvs[0].value


class _RunningStore:
    def __init__(self, client: Client, config: FlareConfig, store: RegionStore) -> None:
        router = RegionRouter(client, store)
        self.backend = MetricsBackend(client, router, SampleWriter(client, router), Querier(router), WriteGate(router))
        if config.monitoring is not None:
            names = (rule.name.encode() for group in read_rules(config.monitoring.rules) for rule in group.rules)
            self.backend = self.backend._replace(own_alerts=frozenset(names))
        self._config = config
        self._store = store
        self._links = store.links
        self._zone = ""
        self._reporter = ReplicaReporter(store)
        self._forwarder = SampleForwarder(store, router)
        self._rules: RuleRunner | None = None  # set while this store runs the placement driver

    async def run(self) -> None:
        client = self.backend.client
        await wait_for_store(self._read_zone)
        upkeep = ReplicaMaintenance(client, self._store, self._config.seal_every_s)
        await run_until_first_ends(
            self._store.run(),
            self._forwarder.run(),
            keep_level(client),
            announce(client, f"{records.STORES}{self._links.own}", self._describe, every_s=0.5),
            run_as_leader(client, records.ELECTION, self._config.name, self._lead),
            repeat("connecting to the other stores", self._links.keep_connected, 0.25),
            repeat("following the placement", upkeep.follow_placement, 0.1),
            repeat("writing a checkpoint", upkeep.seal, 0.25),
            repeat("rebuilding a replica", upkeep.fetch, 0.25),
            repeat("scrubbing", upkeep.scrub, 86_400),
            repeat("releasing memory", release_memory, 10.0),
            repeat("reading the zone", self._read_zone, REFRESH_S),
        )

    async def _read_zone(self) -> None:
        self._zone = await read_zone(self.backend.client, self._config.name)

    def collect(self) -> Iterator[Metric]:
        writer, groups, forwarder = self.backend.writer, self._store.groups.members, self._forwarder
        for name, about, value in (
            (
                "safe",
                "1 if FlareDB can survive the loss of any one machine.",
                judge_metrics(self._links.map).safe and self._links.own in self._links.map.stores,
            ),
            ("places", "1 if this store runs the placement driver.", self._rules is not None),
            ("full", "1 if this store's disk is full or nearly full.", self._is_full()),
            ("replicas", "Replicas hosted by this store.", len(groups)),
            ("leaders", "Regions led by this store.", sum(each.leads for each in groups.values())),
            ("sleeping", "Idle replicas that send no heartbeats.", sum(each.asleep for each in groups.values())),
            (
                "forward_lag_seconds",
                "Largest forwarding lag among the tenants that this store forwards.",
                max(forwarder.lags_s().values(), default=0),
            ),
        ):
            yield GaugeMetricFamily(f"plasma_flaredb_{name}", about, value)
        yield CounterMetricFamily(
            "plasma_flaredb_samples_written", "Samples written through this store.", writer.written
        )
        yield CounterMetricFamily(
            "plasma_flaredb_samples_refused",
            "Samples rejected because of their labels, timestamps or a limit.",
            writer.refused,
        )
        yield CounterMetricFamily(
            "plasma_flaredb_samples_merged",
            "Samples that repeated the series and millisecond of another sample in their request.",
            writer.merged,
        )
        dropped = CounterMetricFamily(
            "plasma_flaredb_points_dropped",
            "Text fields, invalid or unsupported points, and another site's own metrics, that were not stored.",
            labels=["reason"],
        )
        for reason, count in writer.dropped.items():
            dropped.add_metric([reason], count)
        yield dropped
        yield CounterMetricFamily(
            "plasma_flaredb_forward_refused",
            "Forwarded requests that the destination rejected in whole or in part.",
            forwarder.refused,
        )
        if self._rules is not None:
            yield from self._rules.collect()

    def _problems(self) -> tuple[str, ...]:
        now, problems = self._links.map, [] if self._rules is None else self._rules.problems()
        problems += [problem for status in self._forwarder.statuses() for problem in status.problems()]
        if unclaimed := self._store.replicas.keys() - now.members() - now.retired:
            origins = self._store.directory.label.origins
            tenants = ", ".join(sorted({origins[each].tenant if each in origins else "?" for each in unclaimed}))
            problems.append(
                f"store {self._config.name} keeps {len(unclaimed)} replicas that no tenant refers to "
                f"(former tenants: {tenants}); "
                "start all stores, or export them with: plasma flaredb salvage --unclaimed"
            )
        return tuple(problems)

    def _is_full(self, level: Fullness = Fullness.FULL) -> bool:
        with contextlib.suppress(OSError):
            return self._store.full or measure(self._config.data_dir).level() >= level
        return True

    def _describe(self) -> bytes:
        config = self._config
        return encode_registration(
            MetricsStore(
                id=self._links.own,
                name=config.name,
                url=config.access.url,
                peer=str(config.peer.listen),
                hour=this_hour(),
                full=self._is_full(),
                backfill_full=self._is_full(Fullness.BACKFILLFULL),
                places=self._rules is not None,
                zone=self._zone,
                problems=self._problems(),
                site_revision=self.backend.gate.revision,
                replicas=self._reporter.replicas(self._forwarder.lags_s()),
                merged=tuple(sorted(self._store.directory.label.merged)),
                descriptors=self._reporter.descriptors(),
                deleted=self._reporter.deleted(),
            )
        )

    async def _own_tenants(self) -> list[str]:
        """Return the tenants that can take the platform's metrics. An upgraded cluster gets the missing one here."""
        now = self._links.map
        if records.HEALTH_TENANT not in now.tenants and (default := now.tenants.get(records.DEFAULT_TENANT)):
            usable = sum(not (each.full or each.name in now.drained) for each in now.stores.values())
            if default.epoch and usable >= default.copies:  # A tenant that waits for stores makes FlareDB unready.
                await create_tenant(self.backend.client, health_tenant(default.copies))
        return [*filter(self.backend.router.has_regions, (records.HEALTH_TENANT, records.DEFAULT_TENANT))]

    async def _lead(self, leadership: Leadership) -> None:
        (client, router, writer, *_), config = self.backend, self._config
        own, feed = config.monitoring, SeriesFeed(writer)
        rules = RuleRunner(client, router, writer, own.rules if own else "", config.alert_urls)

        async def scrape_platform() -> None:
            if own is not None and judge_metrics(self._links.map).serving:
                targets = await own.discover(client) or {
                    each.name: each.url for each in self._links.map.stores.values()
                }
                await scrape(feed, targets, None if own.tls is None else own.tls.context, await self._own_tenants())

        async def scrape_usage() -> None:
            if own is not None and own.usage is not None and judge_metrics(self._links.map).serving:
                page = await own.usage(client)
                await record_usage(client, self._links.map, feed, page)

        driver = PlacementDriver(router, RegionPlacement(config.rebuild_after_s, random.SystemRandom()), leadership)
        self._rules = rules
        self._store.on_rules = lambda head: rules.answer(msgspec.msgpack.decode(head, type=RuleQuery))
        try:
            await run_until_first_ends(
                repeat("placing regions", driver.step, 0.05),
                repeat("merging regions", lambda: merge_regions(client, router, writer), 0.5),
                repeat("rollups and retention", RetentionJob(client, router, writer).step, 2.0),
                rules.run(),
                repeat("scraping", scrape_platform, 15.0),
                repeat("recording usage", scrape_usage, 15.0),
            )
        finally:
            self._rules = self._store.on_rules = None
