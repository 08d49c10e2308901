"""Kills one component per trial, on all machines at once. Its dependents must reconnect.

Recovery is verified by an end-to-end probe that needs every component: it logs in, creates a VM through the API, loads
the VM's page in the web console, and deletes the VM.
"""

import os
import secrets
import time
from collections.abc import Sequence
from http import HTTPStatus
from typing import Final

import msgspec

from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, AttemptOutcome
from plasmacloud.lab.engine.http_connection import Answer, HttpLink
from plasmacloud.lab.engine.recorder import LOGS
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.chainfire.target import PROGRAM
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.deployment import MEMBER, POOL
from plasmacloud.lab.targets.vmc.guest_faults import kill_processes
from plasmacloud.lab.targets.vmc.host_faults import HostFault
from plasmacloud.lab.targets.vmc.infrastructure_faults import all_tick
from plasmacloud.lab.targets.vmc.observations import ClusterState
from plasmacloud.lab.targets.vmc.rig import START_S, VmRig
from plasmacloud.verify.events import FaultInjected, FaultProof

_SERVERS: Final = {"identity": ("iam", "serve"), "api": ("vm", "serve", "--iam"), "console": ("console", "serve")}
COMPONENTS: Final = ("store", "pool", "agents", *_SERVERS)
_USER: Final = "lab"
_ASK_S: Final = 15.0


class RestartServices(HostFault):
    """Kills and restarts each component in turn. The stateless servers run outside the machines."""

    name = "service-restart"

    def __init__(self) -> None:
        self._ports = dict(zip(_SERVERS, free_ports(len(_SERVERS)), strict=True))
        self._servers: dict[str, ManagedProcess] = {}
        self._password = secrets.token_urlsafe(24)

    async def prepare(self, rig: VmRig) -> None:
        store = ("--endpoints", ",".join(rig.hosts.endpoints))
        file = rig.hosts.data / "password"
        file.touch(mode=0o600)
        file.write_text(self._password)
        rig.note(await rig.plasma("iam", "init", _USER, "--new-password-file", os.fspath(file), *store))
        for name, words in _SERVERS.items():
            argv = [*PROGRAM, *words, "--listen", f"127.0.0.1:{self._ports[name]}", *store]
            self._servers[name] = ManagedProcess(name, argv, log_path=rig.directory / LOGS / f"{name}.log")
            self._servers[name].start()
        if not await self._works(rig):
            raise WaitTimeout("the end-to-end probe failed before any fault was injected")

    def close(self) -> None:
        for server in self._servers.values():
            server.kill()

    async def inject(self, rig: VmRig, host: str, vms: Sequence[str]) -> int:
        component = COMPONENTS[(rig.trial - 1) % len(COMPONENTS)]
        started = self._started_here(rig, component)
        pids = [process.pid for process in started]
        if component == "agents":  # their keepers restart them
            pids = [pid for each in names.HOSTS for pid in rig.hosts.agents(each)]
        at_ns = time.monotonic_ns()
        rig.record(FaultInjected, at_ns=at_ns, fault=self.name, nodes=(component,))
        landed, text = await kill_processes(rig, pids)
        rig.record(FaultProof, fault=self.name, landed=landed, evidence=f"{component}: {text}")
        for process in started:
            process.kill()
            process.start()
        return at_ns

    async def is_over(self, rig: VmRig, host: str, before: ClusterState) -> bool:
        return await self._works(rig) and await all_tick(rig)

    async def undo(self, rig: VmRig, host: str, vms: Sequence[str]) -> None:
        """Do nothing: the component has been restarted."""

    def _started_here(self, rig: VmRig, component: str) -> list[ManagedProcess]:
        if component in self._servers:
            return [self._servers[component]]
        program = {"store": MEMBER, "pool": POOL}.get(component)
        return [process for (_, what), process in rig.hosts.programs.items() if what == program]

    async def _works(self, rig: VmRig) -> bool:
        """Return whether the end-to-end probe succeeds in time. If not, add a note with its last error."""
        problem = ""

        async def done() -> bool:
            nonlocal problem
            try:
                await self._probe(f"probe{rig.trial}")
            except AttemptFailed as failed:
                problem = str(failed)
                return False
            return True

        works = await rig.happens(done, timeout=START_S)
        if not works:
            rig.note(f"the end-to-end probe failed: {problem}")
        return works

    async def _probe(self, vm: str) -> None:
        login = {"grant_type": "password", "username": _USER, "password": self._password}
        token = (await self._ask("identity", "POST", "/v1/token", login)).json()["access_token"]
        await self._ask("api", "PUT", f"/v1/vms/{vm}?wait=10s", {"image": names.IMAGE}, token)
        await self._ask("console", "GET", f"/vms/{vm}")
        await self._ask("api", "DELETE", f"/v1/vms/{vm}?force=true&wait=10s", None, token)

    async def _ask(self, server: str, method: str, path: str, body: object = None, token: str = "") -> Answer:
        """Send a request and return the response. Raises `AttemptFailed` unless it succeeds."""
        headers = {"content-type": "application/json", **({"authorization": f"Bearer {token}"} if token else {})}
        link = HttpLink("127.0.0.1", self._ports[server])
        try:
            answer = await link.send(method, path, headers, msgspec.json.encode(body) if body else b"", timeout=_ASK_S)
        finally:
            link.drop()
        if answer.status not in (HTTPStatus.OK, HTTPStatus.CREATED, HTTPStatus.NO_CONTENT):
            raise AttemptFailed(
                f"{server}: {method} {path}: status {answer.status}", AttemptOutcome.UNKNOWN, answered=True
            )
        return answer
