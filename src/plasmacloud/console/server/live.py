"""The live state behind all open pages: one shared snapshot of the store, refreshed at a limited rate.

Pages are refreshed only while a user looks at them. Otherwise the console just records the events.
Memory use is bounded: only the latest events, one snapshot and its rendered pages are kept.
"""

import asyncio
import contextlib
import functools
import time
from collections import deque
from collections.abc import Iterable
from typing import Final
from urllib.parse import parse_qsl

import msgspec

from plasmacloud.backup.catalog.registry import destinations_in
from plasmacloud.backup.jobs.model import JOBS, SNAPSHOT_JOBS_PREFIX
from plasmacloud.backup.records import ACCESS, EXCLUDED_SSE_C, RUNNERS, USAGE
from plasmacloud.base.problems import FORBIDDEN, Problem
from plasmacloud.base.tasks import run_until_first_ends
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, ClientError, KeyValue
from plasmacloud.cluster.checks.survey import Survey, survey_machines
from plasmacloud.common.tasks.records import ALIVE, DONE, LOGS, OPEN
from plasmacloud.common.tasks.store import read_records
from plasmacloud.console.server.audience import Audience
from plasmacloud.console.web.layout import Page
from plasmacloud.console.web.navigation import refusal
from plasmacloud.console.web.page_context import PageContext, TimedEvent, Usage
from plasmacloud.console.web.pages import draw
from plasmacloud.console.web.visible_context import visible_context
from plasmacloud.identity.directory import Directory
from plasmacloud.identity.project_limits import LIMITS
from plasmacloud.identity.records import PROJECTS
from plasmacloud.operations.health.advice import Advice
from plasmacloud.operations.health.diagnosis import diagnose, needs_survey, without_store
from plasmacloud.operations.health.overview import Overview, build_overview
from plasmacloud.operations.health.published import overview_of
from plasmacloud.operations.health.snapshot import Snapshot
from plasmacloud.operations.health.snapshot_watcher import SnapshotWatcher
from plasmacloud.vmc.model.drives import DRIVE_DRAINS
from plasmacloud.vmc.model.image_catalog import IMAGES
from plasmacloud.vmc.model.inventory import Inventory, View
from plasmacloud.vmc.model.scrubs import SCRUB_REQUESTS
from plasmacloud.vmc.model.snapshots import SNAPSHOTS
from plasmacloud.vmc.model.store_identity import ROLLBACK_MARK, StoreIdentity, mark_of
from plasmacloud.vmc.model.trash import TRASH
from plasmacloud.vmc.service.events import events_between
from plasmacloud.vmc.service.task_history import history_in, log_in
from plasmacloud.vmc.service.trash import entries_in
from plasmacloud.vmc.service.vms.live_inventory import LiveInventory
from plasmacloud.vmc.sites.records import Replicated

PREFIXES: Final = (
    SNAPSHOTS,
    IMAGES,
    LIMITS,
    PROJECTS,
    JOBS,
    SNAPSHOT_JOBS_PREFIX,
    ACCESS,
    EXCLUDED_SSE_C,
    RUNNERS,
    USAGE,
    OPEN,
    ALIVE,
    DONE,
    DRIVE_DRAINS,
    SCRUB_REQUESTS,
    TRASH,
    ROLLBACK_MARK,
)
"""The records that pages show in addition to those of the health assessment."""
_KEPT: Final = 500
_AT_LEAST_S: Final = 60.0
_PAUSE_S: Final = 0.1
_REST: Final = 4
"""After a refresh, wait this many times its CPU time, so that a busy cluster does not overload the console."""
_PAGES: Final = 100
_CATCH_UP_S: Final = 3.0
_SURVEY_S: Final = 5.0
_STALE_S: Final = 15.0
_AWAKE_S: Final = 30.0
"""How long pages are still refreshed after the last request."""


class LivePages:
    """The current page context and its rendered pages. ``version`` increases with each refresh."""

    def __init__(self, follower: SnapshotWatcher, *, has_backup_target: bool = False) -> None:
        self._own_destinations = ["default"] * has_backup_target
        self._follower = follower
        self._events: deque[TimedEvent] = deque(maxlen=_KEPT)
        self._news = asyncio.Event()
        self._directory: Directory | None = None
        self._scenes: dict[Audience, PageContext] = {}
        self._pages: dict[tuple[Audience, str, str], Page | None] = {}
        snapshot = follower.current()
        self._before: Inventory = snapshot.inventory
        self._events.extendleft(_remembered(snapshot))
        self._warnings: tuple[Advice, ...] = ()
        self.wants_checks = asyncio.Event()
        """Set when the backups have changed in a way that outdates the doctor's warnings."""
        self._usage = Usage()
        self._survey = Survey()
        self._logs: dict[str, KeyValue] = {}
        self.wants_usage = asyncio.Event()
        self._services: tuple[Replicated, ...] | None = None
        self.wants_services = asyncio.Event()
        self.version = self._revision = 0
        self._viewed, self.awake = asyncio.Event(), asyncio.Event()
        self._viewed.set()
        self.scene = self._scene(snapshot, follower.view, build_overview(snapshot))

    @property
    def age_s(self) -> float:
        """Seconds since the store last responded."""
        return self._follower.age_s

    async def run(self, client: Client) -> None:
        """Follow the store until cancelled."""
        inventory = LiveInventory(self._follower.mirror)
        while True:
            await run_until_first_ends(self._refresh(client), self._follower.keep_asking(), self._until_unviewed())
            await run_until_first_ends(self._record_events(inventory), self._viewed.wait())
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._follower.ask(), _CATCH_UP_S)

    async def wake(self) -> None:
        """Note that a user is looking, and wait for the first refresh if there was none."""
        self._viewed.set()
        async with asyncio.timeout(_AT_LEAST_S):
            await self.awake.wait()

    async def _until_unviewed(self) -> None:
        await self.awake.wait()
        while self._viewed.is_set():
            self._viewed.clear()
            await asyncio.sleep(_AWAKE_S)
        self.awake.clear()

    async def _refresh(self, client: Client) -> None:
        is_first = True
        while True:
            began_s, snapshot, view = time.process_time(), self._follower.current(), self._follower.view
            self._note_events(snapshot.inventory, snapshot.now_ns)
            self._revision, overview = self._follower.mirror.revision, await overview_of(client, snapshot)
            self._show(self._scene(snapshot, view, overview))
            if is_first:
                is_first = False
                self.awake.set()
            await asyncio.sleep(max(_PAUSE_S, min(_CATCH_UP_S, _REST * (time.process_time() - began_s))))
            await self._follower.changed(_AT_LEAST_S)

    async def _record_events(self, live: LiveInventory) -> None:
        while True:
            revision = live.mirror.revision
            self._note_events(live.current().inventory, time.time_ns())
            await asyncio.sleep(_PAUSE_S)
            await live.mirror.changed(revision)

    async def changed(self, version: int, timeout_s: float) -> None:
        """Wait for a version newer than ``version``, or for the timeout."""
        try:
            async with asyncio.timeout(timeout_s):
                while self.version <= version:
                    await self._news.wait()
        except TimeoutError:
            pass

    async def catch_up(self) -> None:
        """Wait until the pages show everything that the store has committed. Gives up after a few seconds."""
        with contextlib.suppress(ClientError, TimeoutError):
            await self._follower.catch_up(_CATCH_UP_S)
            mirror, latest = self._follower.mirror, self._follower.mirror.revision
            async with asyncio.timeout(_CATCH_UP_S):
                while self._revision < latest and await mirror.changed(self._revision, 0):
                    await self._news.wait()

    def scene_for(self, audience: Audience) -> PageContext:
        """Return what an audience may see of the current state, computed once per refresh."""
        if audience.directory is not self._directory or len(self._scenes) + len(self._pages) >= _PAGES:
            self._directory, self._scenes, self._pages = audience.directory, {}, {}
        if audience not in self._scenes:
            self._scenes[audience] = msgspec.structs.replace(
                visible_context(self.scene, audience.actor, audience.directory),
                reads_only=audience.reads_only,
                project=audience.project,
            )
        return self._scenes[audience]

    def page(self, audience: Audience, path: str, query: str = "") -> Page | None:
        """Return a page, rendered once per refresh for each audience. Raises `Problem` if they may not open it."""
        scene, key = self.scene_for(audience), (audience, path, query)
        if why := refusal(path, scene):
            raise Problem(FORBIDDEN, why)
        if path == "/vms" or path.startswith("/hosts/"):
            self.wants_usage.set()
        elif path == "/site":
            self.wants_services.set()
        if key not in self._pages:
            self._pages[key] = draw(path, msgspec.structs.replace(scene, query=dict(parse_qsl(query))))
        return self._pages[key]

    async def prepare(self, client: Client, path: str) -> None:
        """Load what a page needs beyond the mirror, which leaves out the logs of finished tasks."""
        task_id = path.removeprefix("/tasks/")
        if DONE + task_id in self.scene.view and LOGS + task_id not in self._logs:
            with contextlib.suppress(ClientError):
                loaded = await read_records(client, LOGS + task_id)
                self._logs, self._pages = dict(list(self._logs.items())[-_PAGES:]) | loaded, {}

    def set_usage(self, usage: Usage) -> None:
        """Show new measurements."""
        if usage != self._usage:
            self._usage = usage
            self._show(msgspec.structs.replace(self.scene, usage=usage))

    def set_services(self, services: tuple[Replicated, ...] | None) -> None:
        """Show the replication of buckets and metrics."""
        if services != self._services:
            self._services = services
            self._show(msgspec.structs.replace(self.scene, replicated_services=services))

    async def keep_surveying(self, client: Client, tls: TlsFiles | None) -> None:
        """Ask the machines while a user is looking and the store suspects one or cannot know, until cancelled."""
        while await self.awake.wait():
            before, is_needed = self._survey, self.age_s > _STALE_S or needs_survey(self._assessed)
            self._survey = await survey_machines(client, tls) if is_needed else Survey()
            if self._survey != before:
                self._show(self._scene(self.scene.snapshot, self.scene.view, self._assessed))
            await asyncio.sleep(_SURVEY_S)

    def set_warnings(self, warnings: Iterable[Advice]) -> None:
        """Set the warnings from the doctor checks."""
        self._warnings = tuple(warnings)
        self._show(msgspec.structs.replace(self.scene, warnings=self._warnings))

    def _note_events(self, inventory: Inventory, now_ns: int) -> None:
        for each in events_between(self._before, inventory):
            self._events.appendleft(TimedEvent(at_ns=now_ns, kind=each.kind, name=each.name, what=each.what))
        self._before = inventory

    def _show(self, scene: PageContext) -> None:
        if _backup_troubles(scene.snapshot) != _backup_troubles(self.scene.snapshot):
            self.wants_checks.set()
        self.scene, self._scenes, self._pages = scene, {}, {}
        self.version += 1
        told, self._news = self._news, asyncio.Event()
        told.set()

    def _scene(self, snapshot: Snapshot, view: View, overview: Overview) -> PageContext:
        self._assessed = overview
        if self._survey.machines and self.age_s > _STALE_S:
            overview = without_store(time.time_ns(), overview.verdict.wanted)
        store = StoreIdentity(self._follower.mirror.cluster_id, mark_of(view.get(ROLLBACK_MARK)))
        return PageContext(
            snapshot=snapshot,
            overview=diagnose(overview, self._survey),
            events=tuple(self._events),
            warnings=self._warnings,
            view=view,
            usage=self._usage,
            backup_destinations=(*self._own_destinations, *(it.label for it in destinations_in(view))),
            replicated_services=self._services,
            tasks=functools.cache(lambda: history_in(view)),
            log_of=lambda task_id: log_in({**view, **self._logs}, task_id, snapshot.now_ns),
            trash=functools.cache(lambda: [found.entry for found in entries_in(view, view, store.store_id)]),
        )


def _backup_troubles(snapshot: Snapshot) -> object:
    return snapshot.unconfirmed_keys, {(it.machine, bool(it.problem), bool(it.proven_ns)) for it in snapshot.backups}


def _remembered(snapshot: Snapshot) -> Iterable[TimedEvent]:
    """Reconstruct the events from before the console started out of the VMs' move history, oldest first."""
    moves = [(move.detected_ns, vm, move) for vm, known in snapshot.moves.items() for move in known if move.detected_ns]
    for at_ns, vm, move in sorted(moves, key=lambda each: each[:2])[-_KEPT:]:
        what = f"{move.cause}: generation {move.generation} on {move.to_host}"
        if not move.committed_ns:
            what = f"migration to {move.to_host} " + (f"failed: {move.problem}" if move.problem else "was started")
        yield TimedEvent(at_ns=at_ns, kind="vm", name=vm, what=what)
