"""Polls the hosts for the load that the VM list and the host pages show, but only while such a page is open."""

import asyncio
from collections.abc import Mapping
from typing import Final

from plasmacloud.base.tls import TlsFiles
from plasmacloud.console.server.live import LivePages
from plasmacloud.console.web.page_context import Usage
from plasmacloud.vmc.host.usage.samples import INTERVAL_S, UsageReport, points
from plasmacloud.vmc.service.usage_reports import ask_hosts

_FIRST_INTERVAL_S: Final = 2.0


def usage_between(before: Mapping[str, UsageReport], now: Mapping[str, UsageReport]) -> Usage:
    """Return the usage between two rounds of the hosts' reports."""
    busy_cores = {}
    for host in now.keys() & before.keys():
        for key, samples in now[host].samples.items():
            if (cores := points([*before[host].samples.get(key, ()), *samples])[-1].cpu) is not None:
                busy_cores[host, key] = cores
    return Usage(busy_cores, {host: report.root_disk for host, report in now.items() if report.root_disk})


async def poll_usage(live: LivePages, tls: TlsFiles | None) -> None:
    """Poll until cancelled."""
    while True:
        await live.wants_usage.wait()
        before: Mapping[str, UsageReport] = {}
        interval_s = _FIRST_INTERVAL_S
        while live.wants_usage.is_set():
            live.wants_usage.clear()  # An open page sets it again every second.
            inventory = live.scene.snapshot.inventory
            reports = await ask_hosts(inventory, inventory.hosts, tls)
            live.set_usage(usage_between(before, reports))
            await asyncio.sleep(interval_s)
            before, interval_s = reports, INTERVAL_S
        live.set_usage(Usage())
