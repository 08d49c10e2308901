"""Starts real etcd, the reference that ChainFire's results are compared with."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.plan import Traits
from plasmacloud.lab.engine.target import NodeSpec, Target
from plasmacloud.lab.targets.etcd.program import INSTALL_HINT, describe_release, find_etcd, release_of

_FORCE = "--force-new-cluster"


class Etcd(Target):
    """etcd with its default timers: heartbeat 100 ms, election timeout 1000 ms."""

    name = "etcd"
    describe = "real etcd, default timers (election timeout 1000 ms)"
    heartbeat_ms = 100
    election_timeout_ms = 1000

    def missing(self) -> str | None:
        if find_etcd() is None:
            return f"etcd was not found: {INSTALL_HINT}"
        return None

    def version(self) -> str:
        return describe_release(release_of(self._program()) or ())

    def traits(self) -> Traits:
        # etcd ends a clean stop by sending itself the signal again, so waitpid reports SIGTERM.
        return Traits(term_lags=True, graceful_statuses=(0, -15), election_timeout_ms=self.election_timeout_ms)

    def thresholds(self, scenario: str) -> Mapping[str, float]:
        # etcd randomizes each follower's timeout between one and two times the configured value, in whole ticks.
        return {"rto_max_election_timeouts": 2.5} if scenario == "pause" else {}

    def argv(self, node: NodeSpec, cluster: Sequence[NodeSpec]) -> list[str]:
        return self._argv(node, {other.name: other.peer.url for other in cluster}, "new")

    def join_argv(self, node: NodeSpec, members: Mapping[str, str], seeds: Sequence[NodeSpec]) -> list[str]:
        return self._argv(node, members, "existing")

    def recovered_argv(self, node: NodeSpec, told: str) -> list[str]:
        return [*self.argv(node, [node]), _FORCE]

    def restart_argv(self, recovered: list[str]) -> list[str]:
        return [word for word in recovered if word != _FORCE]

    def _argv(self, node: NodeSpec, members: Mapping[str, str], state: str) -> list[str]:
        return [
            str(self._program()),
            f"--name={node.name}",
            f"--data-dir={node.data_dir}",
            f"--listen-client-urls={node.client.url}",
            f"--advertise-client-urls={node.client.url}",
            f"--listen-peer-urls={node.peer.url}",
            f"--initial-advertise-peer-urls={node.peer.url}",
            f"--initial-cluster={','.join(f'{name}={url}' for name, url in members.items())}",
            f"--initial-cluster-state={state}",
            "--initial-cluster-token=plasma-lab",
            f"--heartbeat-interval={self.heartbeat_ms}",
            f"--election-timeout={self.election_timeout_ms}",
            "--logger=zap",
            "--log-level=info",
        ]

    def _program(self) -> Path:
        program = find_etcd()
        if program is None:
            raise ConfigError("the target etcd cannot run here", hint=self.missing())
        return program


class EtcdTuned(Etcd):
    """etcd with the shortest timers that suit a local network, for a fair comparison with ChainFire's short timers."""

    name = "etcd-tuned"
    describe = "real etcd, short timers (heartbeat 20 ms, election timeout 200 ms)"
    heartbeat_ms = 20
    election_timeout_ms = 200
