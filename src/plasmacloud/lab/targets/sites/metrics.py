"""The metrics of ``site-loss``. Each key is one sample, and the keys are spread over ten series in two regions."""

import time
from typing import Final
from urllib.parse import urlencode

import msgspec

from plasmacloud.base.errors import reported_as
from plasmacloud.common.http_api.http_client import Answer, client_tls, fetch, parse_url
from plasmacloud.common.http_api.http_session import HttpFailed
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.sites.rig import METRICS_PORT, Site, SitesRig
from plasmacloud.lab.targets.sites.service import SiteService

_SERIES: Final = 10
_SPACING_S: Final = 60
_HISTORY_S: Final = 30 * 86_400


class MetricsService(SiteService):
    name, command, subject = "metrics", ("flaredb", "tenant"), "shop"

    def __init__(self, rig: SitesRig) -> None:
        super().__init__(rig)
        self._origin_s = int(time.time()) - _HISTORY_S

    async def prepare(self, site: Site) -> None:
        await site.plasma(*self.command, "create", self.subject)
        await site.plasma(*self.command, "set", self.subject, "--regions", "2")

        async def is_ready() -> bool:
            return (await self._post(site, "/api/v1/labels")).status == 200

        await self.rig.until(f"site {site.name} serves metrics", is_ready)

    async def replicate(self, source: Site, destination: Site) -> None:
        url, token = f"{destination.url(METRICS_PORT)}/api/v1/write", self.rig.metrics_token_file(destination.name)
        access = ("--token-file", token, "--ca", destination.ca)
        await source.plasma(*self.command, "replicate", self.subject, url, *access)

    async def rejoin(self, replacement: Site, promoted: Site) -> None:
        await super().rejoin(replacement, promoted)
        await self.rig.until(f"site {replacement.name} is the standby", lambda: self._has_role(replacement, "standby"))

    async def write(self, site: Site, key: int, value: int) -> bool:
        line = f"lab,n={key % _SERIES} v={value} {self._origin_s + key * _SPACING_S}"
        try:
            return (await self._post(site, "/write?precision=s", line.encode(), timeout_s=5)).status == 204
        except WaitTimeout:
            return False

    async def read(self, site: Site) -> dict[int, int]:
        answer = await self._post(site, "/api/v1/query?" + urlencode({"query": "lab_v[1y]"}))
        if answer.status != 200:
            raise WaitTimeout(f"site {site.name} answered a query with {answer.status}: {answer.body[:300]!r}")
        return {
            round(at_s - self._origin_s) // _SPACING_S: int(float(value))
            for series in msgspec.json.decode(answer.body)["data"]["result"]
            for at_s, value in series["values"]
        }

    async def is_fenced(self, site: Site) -> bool:
        return await self._has_role(site, "fenced")

    async def _has_role(self, site: Site, role: str) -> bool:
        return f'"role": "{role}"' in (await site.run(*self.command, "replication", self.subject, "-o", "json")).output

    async def _post(self, site: Site, target: str, body: bytes = b"", timeout_s: float = 60) -> Answer:
        token, url = self.rig.metrics_token_file(site.name).read_text(), parse_url(site.lab_url(METRICS_PORT) + target)
        headers = {"X-Scope-OrgID": self.subject, "Authorization": f"Bearer {token}"}
        with reported_as(WaitTimeout, f"FlareDB at site {site.name} did not answer", HttpFailed):
            return await fetch("POST", url, body=body, headers=headers, timeout_s=timeout_s, tls=client_tls(ca=site.ca))
