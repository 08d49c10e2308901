"""The Kubernetes rig: a store of three members with its default settings, an API server, and the workload."""

import asyncio
import re
import signal
import time
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.base.waiting import wait_until
from plasmacloud.client import Client, ClientError
from plasmacloud.client import Compacted as RevisionCompacted
from plasmacloud.lab.engine.base_rig import BaseRig
from plasmacloud.lab.engine.cluster import Cluster
from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import LOGS, Recorder
from plasmacloud.lab.engine.server_logs import last_log_line
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.engine.target import Target
from plasmacloud.lab.targets.kubernetes import program
from plasmacloud.lab.targets.kubernetes.api import CONFIG_MAPS, KubernetesApi
from plasmacloud.lab.targets.kubernetes.observations import FILE, CacheReads, Compacted, Streamed
from plasmacloud.lab.targets.kubernetes.workload import API_SERVER, KEY_PREFIX, KubernetesWorkload
from plasmacloud.lab.targets.stores import wait_for_leader
from plasmacloud.verify.events import CaughtUp, NodeRestarted, NodeStarted, ProcessEnded, TrialBegan, WindowClosed
from plasmacloud.verify.observations import KeyRecord, Reading

_START_S: Final = 180.0
_ASK_S: Final = 30.0
_POLL_S: Final = 0.1
_SERVED: Final = re.compile(r'fallback="false".*success="true"')
_FAULT: Final = "store-leader-killed"
_CACHE_READS: Final = re.compile(r'^apiserver_watch_cache_consistent_read_total\{(.*"configmaps".*)\} (\S+)$', re.M)


class KubernetesRig(BaseRig):
    """Runs an API server on a store under load. Nothing runs until `drive` is called."""

    workload: KubernetesWorkload

    def __init__(self, plan: ScenarioPlan, recorder: Recorder, data: Path, store: Target, server: Path) -> None:
        super().__init__(plan, recorder)
        logs, self._files = recorder.directory / LOGS, data / API_SERVER
        self.store = Cluster(store, plan.nodes, data / "store", logs)
        self._observe = partial(recorder.buffer, FILE)
        self.workload = KubernetesWorkload(recorder, plan, self._observe)
        (self._port,) = free_ports(1)
        urls = [node.spec.client.url for node in self.store.nodes.values()]
        argv = program.command_line(server, self._files, self._port, urls)
        self._server = ManagedProcess(API_SERVER, argv, log_path=logs / f"{API_SERVER}.log")
        self._api: KubernetesApi | None = None

    @property
    def api(self) -> KubernetesApi:
        assert self._api is not None, "the API server has not been started"
        return self._api

    async def drive(self) -> None:
        """Run all trials and read the objects back. Raises `WaitTimeout` if a required state is not reached."""
        self.doing("starting the store")
        for name, node in self.store.nodes.items():
            self.record(NodeStarted, node=name, pid=node.start(), incarnation=1)
        await wait_for_leader(self.store, _START_S)
        token = program.prepare(self._files)
        self._api = KubernetesApi(self._port, self._files / "ca.crt", token)
        self.workload.start(self.api, await self._start_api_server(1))
        for number in range(1, self.plan.trials + 1):
            self.trial = self.progress.trial = self.workload.trial = number
            await self._trial()
            self.recorder.flush()
        self.trial = self.workload.trial = 0
        await self.workload.finish()
        await self._count_cache_reads()
        await self._kill(API_SERVER, self._server)  # a new process has nothing but the store to read from
        await self._start_api_server(2)
        await self._read_back()

    async def stop(self) -> None:
        """Stop the workload and all processes, whatever state they are in."""
        try:
            await self.workload.abort()
            if self._api is not None:
                await self._api.close()
        finally:
            self.record_unexpected_exits({API_SERVER: self._server, **self.store.processes()})
            try:
                self._server.kill()
            finally:
                self.store.kill_all()
                self.recorder.flush()

    # -- steps -------------------------------------------------------------------------------------------------

    async def _trial(self) -> None:
        leader, seen = await wait_for_leader(self.store, _START_S)
        self.record(TrialBegan, leader=leader, leader_member=seen.leader, term=seen.raftTerm)
        self.doing("creating objects")
        await self.traffic(self.plan.min_traffic + 10)
        self.doing(f"killing {leader}")
        node = self.store[leader]
        old_pid = node.process.pid
        self.record_fault(_FAULT, leader)
        status = await self._kill(leader, node.process)
        evidence = f"waitpid: reaped {leader} (process {old_pid}) with status {status}"
        self.record_proof(_FAULT, status == -signal.SIGKILL, evidence)
        if not await self.resumed(time.monotonic_ns()):
            raise WaitTimeout(f"no object could be created within {self.plan.recovery_deadline_s:g} s of the fault")
        await self._stream_list()
        self.record(WindowClosed)
        self.doing(f"restarting {leader}")
        began_ns, revision = time.monotonic_ns(), self.workload.newest_revision
        self.record(NodeRestarted, node=leader, old_pid=old_pid, new_pid=node.start())
        async with Client([str(node.spec.client)], timeout=_ASK_S) as client:

            async def compacted() -> bool:
                try:
                    await client.get("lab", revision=revision)
                except ClientError as error:
                    return isinstance(error, RevisionCompacted)
                return False

            async def caught_up() -> bool:
                with suppress(ClientError):
                    return (await client.get("lab")).header.revision >= revision
                return False

            ok = await self._poll(caught_up, self.plan.recovery_deadline_s)
            self.record(CaughtUp, ok=ok, revision=revision, waited_ms=(time.monotonic_ns() - began_ns) / 1e6)
            self.doing("waiting for a compaction")
            self._observe(Compacted(self.trial, revision, await self._poll(compacted, self.plan.recovery_deadline_s)))

    async def _start_api_server(self, incarnation: int) -> int:
        """Start the API server, wait until it is ready, and return the current revision."""
        self.doing("starting the API server")
        self._server.start()
        self.record(NodeStarted, node=API_SERVER, pid=self._server.pid, incarnation=incarnation)
        listed: Any = None

        async def ready() -> bool:
            nonlocal listed
            if not self._server.running:
                raise WaitTimeout(f"the API server has exited: {last_log_line(self._server.log_path)}")
            with suppress(AttemptFailed):
                await self.api.text("/readyz", timeout=_ASK_S)
                await self.api.text("/api/v1/namespaces/default", timeout=_ASK_S)
                listed = await self.api.json(CONFIG_MAPS, timeout=_ASK_S, limit="1")
            return listed is not None

        if not await self._poll(ready, _START_S):
            raise WaitTimeout(f"the API server was not ready within {_START_S:g} s")
        return int(listed["metadata"]["resourceVersion"])

    async def _kill(self, name: str, process: ManagedProcess) -> int | None:
        self.ended_pids.add(process.pid)
        process.signal(signal.SIGKILL)
        status = await process.wait_async(_ASK_S)
        self.record(ProcessEnded, node=name, pid=process.pid, status=status)
        return status

    async def _poll(self, condition: Callable[[], Awaitable[bool]], timeout_s: float) -> bool:
        return await wait_until(condition, timeout_s, _POLL_S)

    # -- observations ------------------------------------------------------------------------------------------

    async def _stream_list(self) -> None:
        """Read all objects as a streaming list, which needs progress notifications from the store."""
        due, seen, problem = set(self.workload.created), set(), "it ended without its final bookmark"
        events = self.api.watch(CONFIG_MAPS, sendInitialEvents="true", resourceVersionMatch="NotOlderThan")
        try:
            async with asyncio.timeout(_ASK_S), aclosing(events):
                async for event in events:
                    metadata = event["object"].get("metadata", {})
                    if "k8s.io/initial-events-end" in metadata.get("annotations", ()):
                        problem = ""
                        break
                    if event["type"] == "ERROR":
                        problem = event["object"].get("message", "error")
                    seen.add(metadata.get("name"))
        except (AttemptFailed, TimeoutError) as error:
            problem = str(error) or f"it did not end within {_ASK_S:g} s"
        self._observe(Streamed(self.trial, len(seen), [] if problem else sorted(due - seen), problem))

    async def _count_cache_reads(self) -> None:
        with suppress(AttemptFailed):  # the check is then inconclusive
            counts = _CACHE_READS.findall(await self.api.text("/metrics", timeout=_ASK_S))
            served = sum(float(value) for labels, value in counts if _SERVED.search(labels))
            fallen_back = sum(float(value) for labels, value in counts if 'fallback="true"' in labels)
            self._observe(CacheReads(int(served), int(fallen_back)))

    async def _read_back(self) -> None:
        self.doing("reading back")
        began_ns, nodes, missing = time.monotonic_ns(), {}, {}
        try:
            items = (await self.api.json(CONFIG_MAPS, timeout=_ASK_S, labelSelector="key"))["items"]
        except AttemptFailed as failed:
            missing[API_SERVER] = str(failed)
        else:
            found = ((item["metadata"], item["data"]["value"]) for item in items)
            nodes[API_SERVER] = [
                KeyRecord(about["name"], value, int(about["resourceVersion"]), int(about["resourceVersion"]), 1)
                for about, value in found
            ]
        self.recorder.reading(Reading("final", KEY_PREFIX, self.workload.newest_revision, began_ns, nodes, missing))
