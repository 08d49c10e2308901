"""The canaries: deliberately broken stores that the lab must fail. A lab that passes one proves nothing."""

import sys
from collections.abc import Sequence

from msgspec.structs import replace

from plasmacloud.lab.engine.plan import ScenarioPlan, Traits
from plasmacloud.lab.engine.target import NodeSpec, Target


class Canary(Target):
    """A store that acknowledges a write before it is on disk or on another node."""

    name = "canary"
    describe = "deliberately broken store (acknowledges too early): must FAIL"
    has_watches = False

    def missing(self) -> str | None:
        return None

    def version(self) -> str:
        return "canary 1 (broken on purpose)"

    def traits(self) -> Traits:
        return Traits(term_lags=False, graceful_statuses=(0, -15), election_timeout_ms=100)

    def argv(self, node: NodeSpec, cluster: Sequence[NodeSpec]) -> list[str]:
        members = ",".join(f"{other.name}={other.client}" for other in cluster)
        return [
            sys.executable,
            "-m",
            "plasmacloud.lab.targets.canary",
            "--name",
            node.name,
            "--data-dir",
            str(node.data_dir),
            "--listen",
            str(node.client),
            "--cluster",
            members,
        ]


class StaleCanary(Canary):
    """A canary whose followers serve reads from local state, which may lack acknowledged writes."""

    name = "canary-stale"
    describe = "a canary whose followers serve stale reads: must FAIL without any fault"

    def argv(self, node: NodeSpec, cluster: Sequence[NodeSpec]) -> list[str]:
        return [*super().argv(node, cluster), "--stale-reads"]


class UnsyncedCanary(Canary):
    """A single node that writes to its file before it acknowledges, and never syncs."""

    name = "canary-unsynced"
    describe = "one node that writes but never syncs: survives SIGKILL, must FAIL power-loss"

    def lacks(self, scenario: str) -> str | None:
        return (
            None
            if scenario in ("power-loss", "write-replicate-commit")
            else "needs another target: this one only tests power loss"
        )

    def adjusted(self, plan: ScenarioPlan) -> ScenarioPlan:
        return replace(plan, nodes=1)

    def argv(self, node: NodeSpec, cluster: Sequence[NodeSpec]) -> list[str]:
        return [*super().argv(node, cluster), "--write-through"]
