"""Keeps one standby current: creates it, connects both ends, and repeats rounds until something fails."""

import asyncio
import contextlib
import time
from dataclasses import dataclass, field
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.waiting import backoff_s, wait_for_event
from plasmacloud.client import Client
from plasmacloud.client.ops import Compare
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.site_roles import SiteLink, may_follow
from plasmacloud.vmc.model.vm_definitions import VmDefinition
from plasmacloud.vmc.sites import standbys
from plasmacloud.vmc.sites.local_disk import open_disk_channel
from plasmacloud.vmc.sites.peer import Peer
from plasmacloud.vmc.sites.records import SiteError, SiteReport, SiteSettings, StandbyProgress
from plasmacloud.vmc.sites.security_groups import follow_rules
from plasmacloud.vmc.sites.transfer import Throttle, Transfer, call
from plasmacloud.vmc.storage.shared.images import rounds

_ROUND_S: Final = 1.0
_GAP_S: Final = 0.2
"""The least pause between rounds. A move to another drive can finish only while no view is open."""
_LONGEST_RETRY_S: Final = 10.0
_FIRST_COPIES_AT_ONCE: Final = 2

log = get_logger("site")


@dataclass
class Site:
    """What all followers share. The coordinator keeps it current."""

    client: Client
    tls: TlsFiles | None
    fence: Compare
    settings: SiteSettings = field(default_factory=SiteSettings)
    peer: Peer | None = None
    report: SiteReport = field(default_factory=SiteReport)  # the other site's last
    specs: dict[str, VmSpec] = field(default_factory=dict)  # of the replicated VMs, by UUID
    throttle: Throttle = field(default_factory=Throttle)
    first_copies: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(_FIRST_COPIES_AT_ONCE))
    peer_returns: asyncio.Event = field(default_factory=asyncio.Event)

    def note_return(self) -> None:
        """End the backoff of all followers, because the other site answers again."""
        self.peer_returns.set()
        self.peer_returns = asyncio.Event()


async def follow(site: Site, uuid: str, progress: StandbyProgress) -> None:
    """Follow the other site's VM with this UUID until cancelled."""
    await _Follower(site, uuid, progress).run()


class _Follower:
    def __init__(self, site: Site, uuid: str, progress: StandbyProgress) -> None:
        self._site, self._uuid, self._progress = site, uuid, progress
        self._failures = 0
        self._applied: object = None
        self._retry_definition_at = 0.0

    async def run(self) -> None:
        while True:
            peer_returns = self._site.peer_returns  # It may also return before the attempt has failed.
            try:
                await self._connect()
            except (PlasmaError, msgspec.MsgspecError) as error:
                if str(error) != self._progress.problem:
                    log.warning("replication from the other site failed; retrying", uuid=self._uuid, error=str(error))
                self._progress.problem = str(error)
            except Exception as error:  # One VM must not stop the replication of the others.
                log.error("internal error in the replication of a VM; retrying", uuid=self._uuid, exc_info=error)
                self._progress.problem = f"internal error: {error!r}"
            self._progress.activity = ""
            await wait_for_event(peer_returns, backoff_s(self._failures, _GAP_S, _LONGEST_RETRY_S))
            self._failures += 1

    async def _connect(self) -> None:
        site, progress, self._applied = self._site, self._progress, None
        if site.peer is None:
            raise SiteError("the sites are not paired")
        async with site.peer.open_disk(self._uuid) as source:
            offered = await call(source, rounds.Describe(), rounds.Contents)
            spec = site.specs.get(self._uuid) or await standbys.create(
                site.client, self._source_of(offered.definition), offered.sizes, site.settings
            )
            link, _ = self._links(spec, offered.definition)
            if progress.term != link.term:
                progress.term, progress.data_ns, progress.drained = link.term, 0, ""
            spec = await standbys.prepare_volumes(site.client, spec, offered.sizes)
            async with open_disk_channel(site.client, site.tls, spec, link) as standby:
                committed = await call(standby, rounds.Describe(), rounds.Contents)
                if not progress.describes(spec):
                    progress.data_ns, progress.drained = 0, ""
                progress.data_ns = max(progress.data_ns, committed.began_ns) if committed.sizes else 0
                progress.last_rollback = spec.last_rollback
                spec = await standbys.note_rollback(site.client, spec, committed, offered)
                if spec.site is not None and spec.site.saves_unsent:
                    progress.activity = "saving its own data in a snapshot"
                    spec = await standbys.save_unsent(site.client, spec, committed, site.tls)
                if gone := await standbys.replaced_volumes(site.client, spec, committed, offered):
                    sizes = {name: size for name, size in committed.sizes.items() if name not in gone}
                    await call(standby, rounds.Commit(replace(committed, sizes=sizes)), rounds.Contents)
                    await standbys.update(site.client, spec, lambda now: standbys.without_volumes(now, gone))
                    return  # The next connection creates them again.
                transfer = Transfer(source, standby, offered, committed, progress, site.throttle)
                if not committed.sizes:
                    progress.activity, progress.problem = "first copy: waiting for its turn", ""
                while True:
                    began_s = time.monotonic()
                    async with contextlib.nullcontext() if transfer.committed.sizes else site.first_copies:
                        await self._round(transfer, site.specs.get(self._uuid, spec))
                    await asyncio.sleep(max(_GAP_S, began_s + _ROUND_S - time.monotonic()))
                    if self._uuid not in site.specs:
                        raise SiteError("the standby has been deleted")
                    if not progress.describes(site.specs[self._uuid]):
                        return  # The next connection asks the promoted replica for its last commit.

    async def _round(self, transfer: Transfer, spec: VmSpec) -> None:
        progress = self._progress
        requests = {link.comparison: link.repair for link in self._links(spec, transfer.definition) if link.comparison}
        pending = {request: repair for request, repair in requests.items() if request not in progress.compared}
        before = transfer.definition
        await transfer.begin(compare=bool(pending))
        self._links(spec, transfer.definition)
        if standbys.last_rollback_in(transfer.definition) != standbys.last_rollback_in(before):
            raise SiteError("the source has gone back in time, so the standby first saves its own data")
        await transfer.finish()
        progress.problem, self._failures = "", 0
        await self._apply(spec, transfer.committed)
        if pending:
            differing = await transfer.compare(repair=any(pending.values()))
            progress.compared = {request: progress.compared.get(request, differing) for request in requests}

    async def _apply(self, spec: VmSpec, committed: rounds.Contents) -> None:
        """Update the standby's spec. The data keeps arriving even if that fails."""
        wanted = committed.definition, self._site.settings, spec.after  # A rename at this site changes the last.
        if wanted != self._applied or (self._progress.unfit and time.monotonic() >= self._retry_definition_at):
            self._applied, self._retry_definition_at = wanted, time.monotonic() + _LONGEST_RETRY_S
            try:
                await standbys.apply_definition(
                    self._site.client, spec, committed, self._site.settings, self._site.fence
                )
                await follow_rules(self._site.client, committed.definition)
                self._progress.unfit = ""
            except standbys.RoleChanged:
                self._applied = None
            except PlasmaError as error:
                self._progress.unfit = str(error)

    def _source_of(self, definition: bytes) -> VmSpec:
        source = msgspec.json.decode(definition, type=VmDefinition).spec
        if source.uuid != self._uuid or source.site is None:
            raise SiteError("the other site has sent another VM")
        return source

    def _links(self, spec: VmSpec, definition: bytes) -> tuple[SiteLink, SiteLink]:
        """Return the links of the standby and of its source. Raises `SiteError` unless the source may overwrite it."""
        source = self._source_of(definition).site
        if spec.site is None or source is None or not may_follow(spec.site, source):
            raise SiteError("the source does not continue the history of the standby")
        return spec.site, source
