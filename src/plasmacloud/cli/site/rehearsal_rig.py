"""Takes the steps of a rehearsal through the API, and records the lab's evidence."""

import asyncio
import contextlib
import re
import time
from pathlib import Path
from typing import Any, Final

from websockets.exceptions import ConnectionClosed

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tasks import run_all
from plasmacloud.base.waiting import Polling
from plasmacloud.cli.common.cloud.api_connection import ApiConnection, open_api
from plasmacloud.cli.common.cloud.api_target import ApiTarget
from plasmacloud.cli.common.cloud.transport import COPY_S
from plasmacloud.cli.common.output import safe
from plasmacloud.lab.engine.plan import ScenarioPlan
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.targets.cluster.operator_rig import OperatorRig
from plasmacloud.vmc.sites.rehearsal import NETWORK_PREFIX, RehearsalCopy
from plasmacloud.vmc.sites.status import SiteStatus

_PATH: Final = "/v1/site/rehearsal"
_CONSOLE_BYTES: Final = 1 << 18
_DELETE_S: Final = 120.0


class RehearsalRig(OperatorRig):
    def __init__(self, plan: ScenarioPlan, data: Path, recorder: Recorder, servers: ApiTarget) -> None:
        super().__init__(plan, data, recorder)
        self._servers = servers
        self._boot_problems: dict[str, str] = {}

    async def run(self, selection: object, expect: re.Pattern[bytes] | None, hold_s: float) -> None:
        async with open_api(self._servers) as api:
            try:
                await self._rehearse(api, selection, expect, hold_s)
            except PlasmaError as error:
                self.observe("booted", str(error), ok=False)
            finally:
                await self._clean_up(api)

    async def _rehearse(
        self, api: ApiConnection, selection: object, expect: re.Pattern[bytes] | None, hold_s: float
    ) -> None:
        self.doing("copying the standbys")
        began_s, query = time.monotonic(), {"keep_s": COPY_S + self.plan.recovery_deadline_s + hold_s}
        copies = await api.call("POST", _PATH, list[RehearsalCopy], selection, query=query, within_s=COPY_S)
        self.progress.results.append(f"the copies are {', '.join(copy.name for copy in copies)}")
        await run_all(*(self._check_boot(api, copy, expect, began_s) for copy in copies))
        self.doing("holding the copies")
        await asyncio.sleep(hold_s)
        status = await api.get("/v1/site", SiteStatus)
        now = {item.name: item for item in status.items if item.kind == "vm"}
        for before in (copy.standby for copy in copies):
            self.workload.times.setdefault("data_age_ms", []).append(1000 * (before.lag_s or 0))
            for check, item in (("data-age", before), ("replicating", now.get(before.name))):
                is_current = item is not None and item.lag_s is not None and item.lag_s <= status.settings.lag_target_s
                self.observe(check, f"{before.name}: the lag is {item.lag_text if item else 'unknown'}", ok=is_current)

    async def _check_boot(
        self, api: ApiConnection, copy: RehearsalCopy, expect: re.Pattern[bytes] | None, began_s: float
    ) -> None:
        async for _ in Polling(self.plan.recovery_deadline_s, 0.5):
            answer = await api.get(f"/v1/vms/{copy.name}", dict[str, Any])
            vm = {"name": copy.name, **answer["spec"], **answer["status"]}
            if not (problem := await self._boot_problem(api, vm, expect)) or vm["state"] == "failed":
                break
            self._boot_problems[copy.standby.name] = problem
            self.doing(safe(": ".join(min(self._boot_problems.items()))))
        self._boot_problems.pop(copy.standby.name, None)
        outcome = f"{copy.standby.name}: {problem or 'its copy runs'}"
        self.progress.results.append(safe(outcome))
        if not problem:
            self.measure("copy_and_boot_ms", began_s)
        self.observe("booted", outcome, ok=not problem)
        networks = [vm["network"], *(nic["network"] for nic in vm["nics"].values())]
        is_isolated = all(name == "none" or name.startswith(NETWORK_PREFIX) for name in networks)
        self.observe("isolated", f"{copy.standby.name}: its copy's networks are {', '.join(networks)}", ok=is_isolated)

    async def _boot_problem(self, api: ApiConnection, vm: dict[str, Any], expect: re.Pattern[bytes] | None) -> str:
        if vm["state"] != "running":
            return f"its copy is {vm['state']}: {vm['reason']}"
        if vm["health"] not in (None, "healthy"):
            return f"the health check of its copy says {vm['health']}"
        if expect is None:
            return ""
        output = b""
        with contextlib.suppress(ConnectionClosed, TimeoutError):
            path = f"/v1/vms/{vm['name']}/console?last={_CONSOLE_BYTES}&once=1"
            async with asyncio.timeout(_DELETE_S), await api.open_socket(path) as console:
                while not expect.search(output):
                    output += await console.recv(decode=False)
        return "" if expect.search(output) else f"its copy has not printed {expect.pattern.decode()!r}"

    async def _clean_up(self, api: ApiConnection) -> None:
        self.doing("deleting the copies")
        names = await api.call("DELETE", _PATH, list[str], repeatable=True)
        async for _ in Polling(_DELETE_S, 0.5):
            if not (left := (await api.get("/v1/site", SiteStatus)).rehearsal_vms):
                break
        self.observe("cleaned-up", f"{len(left)} of {len(names)} copies are left", ok=not left)

    def _close(self) -> None:
        """The lab has started no machine."""
