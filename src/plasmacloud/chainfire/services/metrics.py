"""A member's Prometheus metrics. They use etcd's names where etcd has the same metric, so its dashboards work."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from plasmacloud import __version__
from plasmacloud.base.metrics import latency_family
from plasmacloud.chainfire.replica.replica import Replica
from plasmacloud.chainfire.state.members import format_id
from plasmacloud.raft_storage.wal_metrics import WalMetrics
from plasmacloud.rpc.server.server import Counters

if TYPE_CHECKING:
    from prometheus_client.core import GaugeMetricFamily
    from prometheus_client.metrics_core import Metric


class MemberMetrics:
    """A Prometheus collector that reads a member's state at scrape time."""

    def __init__(
        self,
        replica: Replica,
        wal: WalMetrics,
        *,
        size_bytes: Callable[[], tuple[int, int]],
        totals: Callable[[], tuple[Counters, int]],
    ) -> None:
        """Create the collector.

        ``size_bytes`` returns the allocated and used bytes of the state. ``totals`` returns the counters of the client
        port and its current number of connections.
        """
        self._replica = replica
        self._wal = wal
        self._size_bytes = size_bytes
        self._totals = totals

    def collect(self) -> Iterator[Metric]:
        yield from self._raft()
        yield from self._requests()
        yield from self._disk()
        yield from self._versions()
        yield from self._network()

    def _raft(self) -> Iterator[Metric]:
        replica, raft = self._replica, self._replica.raft
        member = replica.cluster.get(replica.member_id)
        yield _gauge("etcd_server_has_leader", "1 while a leader is known", raft.leader_id != 0)
        yield _gauge("etcd_server_is_leader", "1 while this member is the leader", replica.is_leader)
        yield _gauge(
            "etcd_server_is_learner", "1 while this member is not a voter", member is None or member.is_learner
        )
        yield _count(
            "etcd_server_leader_changes_seen", "Leader changes seen by this member", replica.request_stats.leaders_seen
        )
        yield _count("etcd_server_proposals_committed", "Index of the last committed entry", raft.commit)
        yield _count("etcd_server_proposals_applied", "Index of the last applied entry", replica.machine.applied_index)
        yield _gauge("plasma_chainfire_raft_term", "The current Raft term", raft.term)
        identity = _gauges("etcd_server_id", "The ID of this member", "server_id")
        identity.add_metric([format_id(replica.member_id)], 1)
        yield identity
        version = _gauges("plasma_chainfire_version", "The plasmacloud release of this member", "version")
        version.add_metric([__version__], 1)
        yield version
        yield _gauge("plasma_chainfire_cluster_version", "The cluster version", replica.cluster.version)

    def _requests(self) -> Iterator[Metric]:
        replica = self._replica
        commands, reads = replica.pending()
        yield _gauge("etcd_server_proposals_pending", "Pending commands of this member's clients", commands)
        yield _gauge("plasma_chainfire_reads_pending", "Linearizable reads waiting for a read index", reads)
        yield _count(
            "etcd_server_proposals_failed", "Commands answered with an error", replica.request_stats.commands_failed
        )
        yield _count(
            "plasma_chainfire_overload_refusals",
            "Requests refused because of load",
            replica.request_stats.overload_refusals,
        )
        yield _gauge(
            "plasma_chainfire_commands_limit", "Current limit on pending commands", replica.requests.commands_limit
        )
        yield latency_family(
            "plasma_chainfire_command_duration_seconds",
            "Time from arrival to execution of the oldest command of each entry",
            replica.request_stats.command_times,
        )

    def _disk(self) -> Iterator[Metric]:
        allocated, in_use = self._size_bytes()
        yield _gauge("etcd_mvcc_db_total_size_in_bytes", "Bytes allocated for the state", allocated)
        yield _gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Bytes of the state in use", in_use)
        alarms = _gauges(
            "etcd_debugging_server_alarms",
            "1 for each active alarm of a member",
            "server_id",
            "alarm_type",
        )
        for member in self._replica.space.members():
            alarms.add_metric([format_id(member), "NOSPACE"], 1)
        for member in self._replica.state_check.members():
            alarms.add_metric([format_id(member), "CORRUPT"], 1)
        yield alarms
        space = self._replica.space
        yield _gauge("plasma_chainfire_disk_full", "1 while this member's disk is full", space.disk_is_full)
        yield _gauge(
            "etcd_server_quota_backend_bytes", "Storage quota in bytes; 0 means no limit", space.quota.limit_bytes
        )
        yield _gauge(
            "plasma_chainfire_writes_refused",
            "1 while writes are refused for lack of space",
            self._replica.space.blocked,
        )
        yield latency_family(
            "etcd_disk_wal_fsync_duration_seconds", "Time to write and sync one batch of the log", self._wal.sync_times
        )
        yield _count("etcd_disk_wal_write_bytes", "Bytes written to the log", self._wal.group_bytes)

    def _versions(self) -> Iterator[Metric]:
        """Yield the MVCC metrics: revisions, keys, leases and uncompacted history."""
        store = self._replica.machine.store
        keys, dead = len(store.index.live), len(store.index.tombstones)
        yield _gauge("etcd_debugging_mvcc_current_revision", "The current revision", store.revision)
        yield _gauge(
            "etcd_debugging_mvcc_compact_revision", "The revision of the last compaction", store.compact_revision
        )
        yield _gauge("etcd_debugging_mvcc_keys_total", "Number of keys", keys)
        yield _gauge("plasma_chainfire_leases", "Number of active leases", len(store.leases))
        past = store.records.kept_count - keys - dead
        yield _gauge("plasma_chainfire_past_versions", "Older versions of keys, kept until a compaction", past)
        yield _gauge(
            "plasma_chainfire_compacting", "1 while compacted versions are being removed", store.compaction is not None
        )

    def _network(self) -> Iterator[Metric]:
        totals, open_now = self._totals()
        yield _count("etcd_network_client_grpc_received_bytes", "Bytes received from clients", totals.bytes_received)
        yield _count("etcd_network_client_grpc_sent_bytes", "Bytes sent to clients", totals.bytes_sent)
        yield _count("plasma_rpc_requests", "Requests started by clients", totals.requests)
        yield _count("plasma_rpc_refused", "Calls refused before they began", totals.refused)
        yield _count("plasma_rpc_shed", "Calls refused because of overload, without being parsed", totals.shed)
        yield _count("plasma_rpc_put_off", "Times that a client connection was throttled", totals.throttled)
        yield _count(
            "plasma_rpc_relieved",
            "Connections closed because the total memory limit was reached",
            totals.closed_for_memory,
        )
        yield _count("plasma_rpc_connections_accepted", "Client connections accepted", totals.connections)
        yield _count(
            "plasma_rpc_connections_refused", "Client connections refused at the limit", totals.connections_refused
        )
        yield _gauge("plasma_rpc_connections", "Open client connections", open_now)


def _gauge(name: str, documentation: str, value: float) -> Metric:
    from prometheus_client.core import GaugeMetricFamily

    return GaugeMetricFamily(name, documentation, value=float(value))


def _gauges(name: str, documentation: str, *labels: str) -> GaugeMetricFamily:
    from prometheus_client.core import GaugeMetricFamily

    return GaugeMetricFamily(name, documentation, labels=labels)


def _count(name: str, documentation: str, value: float) -> Metric:
    from prometheus_client.core import CounterMetricFamily

    return CounterMetricFamily(name, documentation, value=float(value))
