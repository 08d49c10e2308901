"""Invalid members: a learner that never starts, a node with another cluster's data, and one with rolled-back data.

The target must remove the first automatically and reject the other two. The proof is the member list, and the exit
status of the rejected process.
"""

import shutil
import time

import msgspec

from plasmacloud.base.address import Address
from plasmacloud.base.process import ManagedProcess, ProcessError, free_ports
from plasmacloud.lab.engine.cluster import HOST
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, NodeApi
from plasmacloud.lab.engine.membership import Membership
from plasmacloud.lab.engine.rig import START_DEADLINE_S, Rig
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.engine.target import NodeSpec
from plasmacloud.lab.faults.base import Fault
from plasmacloud.lab.faults.membership import JOIN_DEADLINE_S
from plasmacloud.lab.faults.process import terminate
from plasmacloud.verify.events import ProcessEnded

REFUSED_ENDS_S = 15.0


class AbandonedLearner(Fault[Rig]):
    """Adds a learner that never starts, and waits for the target to remove it by its own policy."""

    name = "left-alone"

    def __init__(self, roster: Membership, node: str, deadline_s: float) -> None:
        self._roster = roster
        self.node = node
        self._deadline_s = deadline_s

    async def inject(self, rig: Rig) -> int:
        rig.doing(f"adding {self.node}, which never starts, and waiting for its automatic removal")
        rig.record_fault(self.name, self.node)
        member = await self._roster.add(self.node, learner=False)
        landed = member.learner and not member.started
        rig.record_proof(self.name, landed, self._roster.describe())
        await self._roster.until(
            lambda: self._roster.find(self.node) is None,
            timeout=self._deadline_s,
            what=f"{self.node}, which never started, is removed",
        )
        return time.monotonic_ns()

    async def undo(self, rig: Rig) -> None:
        """Do nothing: the learner has already been removed."""


class WrongDirectory(Fault[Rig]):
    """Starts a node in join mode with the data directory of another cluster. `undo` wipes the node."""

    name = "wrong-directory"

    def __init__(self, roster: Membership, node: str) -> None:
        self._roster = roster
        self.node = node

    async def inject(self, rig: Rig) -> int:
        cluster, target = rig.cluster, rig.cluster.target
        spec = cluster[self.node].spec
        rig.doing(f"bootstrapping a separate cluster on {self.node}")
        await _found_elsewhere(rig, spec)
        rig.doing(f"joining {self.node} with another cluster's data")
        at_ns = rig.record_fault(self.name, self.node)
        seeds = [cluster[other].spec for other in cluster.running()]
        cluster.prepare(self.node, target.join_argv(spec, {}, seeds))
        rig.start_node(self.node)
        evidence = await _await_refusal(rig, self.node)
        rig.record_proof(self.name, landed=True, evidence=f"{evidence}; {self._roster.describe()}")
        return at_ns

    async def undo(self, rig: Rig) -> None:
        rig.cluster.wipe(self.node)


class RolledBack(Fault[Rig]):
    """Replaces a member's data with an outdated copy. `undo` removes the member and joins it again."""

    name = "rolled-back"

    def __init__(self, roster: Membership, node: str) -> None:
        self._roster = roster
        self.node = node

    async def inject(self, rig: Rig) -> int:
        cluster = rig.cluster
        directory = cluster[self.node].spec.data_dir
        copy = directory.with_name(f"{directory.name}.copy")
        stop = terminate(self.node)
        rig.workload.route(cluster.others(self.node))
        await stop.inject(rig)
        shutil.copytree(directory, copy)
        await stop.undo(rig)
        if not await rig.caught_up():
            raise WaitTimeout("a node did not catch up after its restart", hint=rig.watcher.describe())
        await stop.inject(rig)
        shutil.rmtree(directory)
        copy.rename(directory)
        rig.doing(f"{self.node} starts with an old copy of its disk")
        at_ns = rig.record_fault(self.name, self.node)
        rig.start_node(self.node)
        evidence = await _await_refusal(rig, self.node)
        rig.record_proof(self.name, landed=True, evidence=evidence)
        return at_ns

    async def undo(self, rig: Rig) -> None:
        await self._roster.dismiss(self.node)
        await self._roster.join([self.node], timeout=JOIN_DEADLINE_S)
        rig.workload.route(rig.cluster.names)


async def _found_elsewhere(rig: Rig, spec: NodeSpec) -> None:
    """Bootstrap a separate cluster in the node's directory and write to it, on ports that the lab does not poll."""
    client, peer = free_ports(2, HOST)
    elsewhere = msgspec.structs.replace(spec, client=Address(HOST, client), peer=Address(HOST, peer))
    argv = rig.cluster.target.bootstrap_argv(elsewhere)
    process = ManagedProcess(spec.name, argv, log_path=rig.recorder.directory / "logs" / f"{spec.name}-elsewhere.log")
    process.start()
    try:
        await _until_it_serves(elsewhere)
        await process.stop_async(START_DEADLINE_S)
    finally:
        process.kill()


async def _until_it_serves(spec: NodeSpec) -> None:
    """Wait until the node accepts a write."""
    node, api = spec.name, NodeApi(spec.client.host, spec.client.port)
    deadline = time.monotonic() + START_DEADLINE_S
    try:
        while True:
            try:
                await api.put("stranger", node, timeout=1.0)
                return
            except AttemptFailed as error:
                if time.monotonic() >= deadline:
                    raise WaitTimeout(f"{node} did not accept writes as a single-node cluster: {error}") from error
    finally:
        await api.close()


async def _await_refusal(rig: Rig, node: str) -> str:
    """Wait for a rejected server to exit, and describe what happened. The checks decide if that is a failure."""
    process = rig.cluster[node].process
    rig.ended_pids.add(process.pid)
    try:
        status = await process.wait_async(REFUSED_ENDS_S)
    except ProcessError:
        process.kill()
        return f"{node} (process {process.pid}) was still running after {REFUSED_ENDS_S:g} s"
    rig.record(ProcessEnded, node=node, pid=process.pid, status=status)
    return f"waitpid: {node} (process {process.pid}) ended with status {status}"
