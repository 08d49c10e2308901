"""Kills one component per trial, on all machines at once. Its dependents must reconnect.

Recovery is verified by an end-to-end probe that needs every component: it logs in, creates a VM through the API, loads
the VM's page in the web console, and deletes the VM.
"""

from http import HTTPStatus
from typing import Final

import msgspec

from plasmacloud.common.http_api.http_client import Answer, client_tls, fetch, parse_url
from plasmacloud.common.http_api.http_session import HttpFailed
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.faults.machine_processes import kill
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.host_faults import HostFault
from plasmacloud.lab.targets.vmc.hosts import Hosts
from plasmacloud.lab.targets.vmc.infrastructure_faults import all_tick
from plasmacloud.lab.targets.vmc.observations import ClusterState
from plasmacloud.lab.targets.vmc.rig import START_S, VmRig
from plasmacloud.sandbox.cloud.local_cloud import ADMINISTRATOR

COMPONENTS: Final = ("store", "pool", "agents", "identity", "api", "console")
_SESSION_COOKIE: Final = "plasma-access"
_ASK_S: Final = 15.0


class RestartServices(HostFault):
    """Kills each component in turn. Keepers restart the agents, and supervisors restart the other components."""

    name = "service-restart"

    async def prepare(self, rig: VmRig) -> None:
        if not await self._works(rig):
            raise WaitTimeout("the end-to-end probe failed before any fault was injected")

    async def inject(self, rig: VmRig) -> int:
        component = COMPONENTS[(rig.trial - 1) % len(COMPONENTS)]
        if component == "agents":
            pids = [pid for each in names.HOSTS for pid in rig.hosts.agents(each)]
        else:
            pids = rig.hosts.mark_for_kill(component, rig.hosts.layout.servers)
        at_ns = rig.record_fault(self.name, component)
        landed, text = await kill(pids)
        rig.record_proof(self.name, landed, f"{component}: {text}")
        return at_ns

    async def is_over(self, rig: VmRig, before: ClusterState) -> bool:
        return await self._works(rig) and await all_tick(rig)

    async def undo(self, rig: VmRig) -> None:
        """Do nothing: the component has been restarted."""

    async def _works(self, rig: VmRig) -> bool:
        """Return whether the end-to-end probe succeeds in time. If not, add a note with its last error."""
        problem = ""

        async def done() -> bool:
            nonlocal problem
            try:
                await _probe(rig.hosts, f"probe{rig.trial}")
            except HttpFailed as failed:
                problem = str(failed)
                return False
            return True

        works = await rig.happens(done, timeout=START_S)
        if not works:
            rig.note(f"the end-to-end probe failed: {problem}")
        return works


async def _probe(hosts: Hosts, vm: str) -> None:
    login = {"grant_type": "password", "username": ADMINISTRATOR, "password": hosts.cloud.password_file.read_text()}
    token = (await _ask(hosts, "identity", "POST", "/v1/token", {}, login)).json()["access_token"]
    bearer = {"authorization": f"Bearer {token}"}
    await _ask(hosts, "api", "PUT", f"/v1/vms/{vm}?wait=10s", bearer, {"image": names.IMAGE})
    await _ask(hosts, "console", "GET", f"/vms/{vm}", {"cookie": f"{_SESSION_COOKIE}={token}", "accept": "text/html"})
    await _ask(hosts, "api", "DELETE", f"/v1/vms/{vm}?force=true&purge=true&wait=10s", bearer)


async def _ask(hosts: Hosts, role: str, method: str, path: str, headers: dict[str, str], body: object = None) -> Answer:
    """Send a request as a user, who has no client certificate. Raises `HttpFailed` unless it succeeds."""
    url, tls = parse_url(f"https://127.0.0.1:{hosts.http_ports[role]}{path}"), client_tls(ca=hosts.tls.authority)
    payload = msgspec.json.encode(body) if body else None
    answer = await fetch(method, url, body=payload, headers=headers, timeout_s=_ASK_S, tls=tls)
    if answer.status not in (HTTPStatus.OK, HTTPStatus.CREATED, HTTPStatus.NO_CONTENT):
        raise HttpFailed(f"{role}: {method} {path}: status {answer.status}", sent=True)
    return answer
