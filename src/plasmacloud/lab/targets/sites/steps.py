"""The steps of ``site-loss``: a site loses power, returns with old data, is replaced, and takes over again."""

import contextlib
import itertools
import time
from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Final

from plasmacloud.base.tasks import in_background, run_all
from plasmacloud.lab.targets.sites.load import SiteLoad
from plasmacloud.lab.targets.sites.rig import DELAY, Site, SitesRig
from plasmacloud.lab.targets.sites.service import SiteService

_WRITES: Final = 25
_NEWER, _OUTDATED = 1_000_001, 1_000_002


async def drive_site_loss(rig: SitesRig, services: Sequence[SiteService]) -> None:
    first, second, loads = rig.first, rig.second, [SiteLoad(service) for service in services]
    for host, role in itertools.product(first.cloud.servers, ("store", "objects", "metrics")):
        first.cloud.track_writes(host, role)
    rig.progress.doing = "starting both sites"
    await run_all(first.start(), second.start())
    await rig.delay_links()
    await run_all(*(service.prepare(site) for service in services for site in (first, second)))
    async with _writing(loads, first):
        await run_all(*(_start_replication(rig, load) for load in loads))
        await run_all(*(load.wait_for_writes(_WRITES) for load in loads))
        lost_s = await _power_off(rig, first)

    rig.progress.doing = "promoting the second site"
    await run_all(*(_fail_over(rig, load, lost_s) for load in loads))

    rig.progress.doing = "starting the first site with its old data"
    await first.start()
    await run_all(*(_check_fence(rig, load) for load in loads))

    rig.progress.doing = "replacing the first site"
    await _power_off(rig, first)
    await first.wipe()
    await first.start()
    await run_all(*(_fail_back(rig, load) for load in loads))
    await run_all(*(_check_equality(rig, load) for load in loads))


async def _start_replication(rig: SitesRig, load: SiteLoad) -> None:
    await load.wait_for_writes(_WRITES)
    await load.service.replicate(rig.first, rig.second)
    await load.wait_for_copy(rig.second)


async def _power_off(rig: SitesRig, site: Site) -> float:
    """Cut the power of a site, and return when that happened."""
    packets = sum(link.packets for link in (await rig.machines.carried()).values())
    rig.observe("delay", f"{packets} packets between the sites had {DELAY}", ok=packets > 0)
    proofs = await site.cloud.power_off(*site.cloud.servers)
    for proof in proofs:
        rig.observe("site-lost", proof.text, ok=proof.landed)
    return proofs[0].at_ns / 1e9


async def _fail_over(rig: SitesRig, load: SiteLoad, lost_s: float) -> None:
    """Promote the second site. The RTO ends with its first write, and the RPO begins with the oldest lost write."""
    name = load.service.name
    await load.service.promote(rig.second)
    await rig.until(f"site b accepts {name}", lambda: load.write(rig.second, min(load.expected), _NEWER))
    rig.measure(f"{name}_rto_ms", lost_s)
    rto_ms, lost = rig.workload.times[f"{name}_rto_ms"][0], await load.missing_at(rig.second)
    rpo_ms = 1000 * (lost_s - min([lost_s, *(load.acknowledged_s[key] for key in lost)]))
    rig.workload.times[f"{name}_rpo_ms"] = [rpo_ms]
    losses = f"{len(lost)} of {len(load.expected)} acknowledged writes had not been replicated"
    rig.observe(f"{name}-rpo", f"{rpo_ms:.0f} ms; {losses}", ok=rpo_ms <= rig.plan.threshold("unreplicated_max_ms"))
    rig.observe(f"{name}-rto", f"{rto_ms:.0f} ms", ok=rto_ms <= rig.plan.threshold("rto_max_ms"))
    for key in lost:
        del load.expected[key]


async def _check_fence(rig: SitesRig, load: SiteLoad) -> None:
    """Let a client that has missed the promotion write to the old site, which must not pass that on."""
    service, key = load.service, min(load.expected)

    async def is_fenced() -> bool:
        await service.write(rig.first, key, _OUTDATED)
        return await service.is_fenced(rig.first)

    await rig.until(f"site a reports that its {service.name} are fenced", is_fenced)
    async with _writing([load], rig.second):
        await load.wait_for_writes(_WRITES)
    changed = await load.missing_at(rig.second)
    rig.observe("no-overwrite", f"{service.name}: the returning site changed {len(changed)} values", ok=not changed)


async def _fail_back(rig: SitesRig, load: SiteLoad) -> None:
    service, first, second = load.service, rig.first, rig.second
    await service.prepare(first)
    async with _writing([load], second):
        began_s = time.monotonic()
        await service.rejoin(first, second)
        await load.wait_for_copy(first)
        rig.measure(f"{service.name}_refill_ms", began_s)
    began_s = time.monotonic()
    async with _writing([load], second, first):
        await service.fail_back(second, first)
        await load.wait_for_writes(_WRITES)
    times_s = [began_s, *(at_s for at_s in load.acknowledged_s.values() if at_s > began_s)]
    pause_s = max(later - earlier for earlier, later in itertools.pairwise(times_s))
    rig.workload.times[f"{service.name}_failback_pause_ms"] = [1000 * pause_s]
    async with _writing([load], first):
        await load.wait_for_writes(_WRITES)


async def _check_equality(rig: SitesRig, load: SiteLoad) -> None:
    service = load.service

    async def are_equal() -> bool:
        return await service.read(rig.first) == await service.read(rig.second)

    await rig.until(f"both sites return the same {service.name}", are_equal)
    rig.count_writes(service.name, len(load.expected), len(await load.missing_at(rig.first)))
    agrees = await service.compares_equal(rig.first)
    text = f"{service.name}: both sites return the same data, and `compare` {'agrees' if agrees else 'disagrees'}"
    rig.observe("sites-equal", text, ok=agrees)


@contextlib.asynccontextmanager
async def _writing(loads: Iterable[SiteLoad], *sites: Site) -> AsyncIterator[None]:
    async with in_background(*(load.run(*sites) for load in loads)):
        yield
