"""Disaster recovery after all disks were lost.

`Recovery` works through the list that `lost_disks` has made, so it can be repeated after an interruption, and never
revives something that had been deleted before the store's backup. A schedule backs up a new source at once, but the
store only when it is due, so the list is first extended by the sources whose backups are newer than the store's.
"""

import shlex
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from plasmacloud.backup.chunks.reader import ChunkDamaged, ChunkUnreadable
from plasmacloud.backup.destinations import BackupDestination, stored_sources
from plasmacloud.backup.holds import holding
from plasmacloud.backup.inventory import object_metadata, read_incarnations, read_names
from plasmacloud.backup.lost_disks import KINDS, LostSource, mark_lost, read_lost, unmark_lost
from plasmacloud.backup.reading import BackupDamaged, fetched, open_chunks
from plasmacloud.backup.records import EXCLUDED, LOST, UNSEARCHED, Backup
from plasmacloud.backup.restore import by_preference
from plasmacloud.backup.sealed_records import unseal_records
from plasmacloud.backup.sealing import IMPORT_COMMAND, SealingKeyMissing
from plasmacloud.backup.services.bucket_restore import restore_objects
from plasmacloud.backup.services.election_and_metrics import MetricsSource
from plasmacloud.backup.services.images import restore_images
from plasmacloud.backup.services.object_settings import OBJECT_SETTINGS, restore_object_settings
from plasmacloud.backup.services.vm_restore import VmRestore, runs_within
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.base.waiting import wait_until
from plasmacloud.client import Client
from plasmacloud.common.tasks.recorder import TaskRecorder, recording
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.flaredb.health import judge_metrics
from plasmacloud.flaredb.operations import read_map
from plasmacloud.lightningstor.errors import S3Error
from plasmacloud.lightningstor.health import object_health
from plasmacloud.lightningstor.operations import read_layout
from plasmacloud.vmc.model import records as vm_records
from plasmacloud.vmc.service.vms import read_inventory

_READY_S: Final = 120.0
_FIRST_START_S: Final = 120.0


class Recovery:
    """Restores everything that `declare_disks_lost` listed, from the backups in one destination.

    With ``accepts_loss``, a VM is restored without the parts for which the cluster lacks the sealing key.
    """

    def __init__(
        self,
        client: Client,
        place: BackupDestination,
        key: bytes | None,
        tls: TlsFiles | None,
        say: Callable[[str], None],
        metrics_token_file: Path | None = None,
        *,
        accepts_loss: bool = False,
    ) -> None:
        self._accepts_loss = accepts_loss
        self._client, self._place, self._key, self._tls, self._say = client, place, key, tls, say
        self._metrics_token_file = metrics_token_file
        self._created: list[vm_records.VmSpec] = []
        self._listings: dict[str, list[tuple[Backup, str]]] = {}
        self.restored: dict[str, int] = {}
        """The time of the backup from which each source was restored."""
        self.missing: dict[str, dict[str, str]] = {}
        """The reason for each missing item, grouped by the partly restored source."""
        self._unavailable: set[str] = set()
        self.failed: dict[str, str] = {}
        """The reason for each source that was not restored."""
        self.left_out: dict[str, str] = {}
        """How to restore each newer VM or bucket whose name is taken."""

    async def run(self) -> None:
        """Restore what is still missing, continuing after failures. Raises `ClientError`."""
        async with recording(self._client, "restore", "cluster", "cluster") as task:
            await self._restore_all(task)
            task.result = f"restored {len(self.restored)} sources"
            if incomplete := [*self.failed, *self.missing, *self.left_out]:
                task.fail(f"not restored completely: {', '.join(incomplete)}")

    async def _restore_all(self, task: TaskRecorder) -> None:
        for kind in KINDS:  # Restoring the object settings adds the buckets to the list.
            is_list_complete = kind != "buckets" or OBJECT_SETTINGS not in self.failed
            if is_list_complete and kind in await read_names(self._client, UNSEARCHED):
                await self._mark_newer(kind)
                await self._client.delete(UNSEARCHED + kind)
            for name, lost in (await read_lost(self._client)).items():
                if name.startswith(f"{kind}/"):
                    task.log(f"restoring {name}")
                    if lost.successor:
                        self.left_out[name] = lost.successor
                    try:
                        await self._restore(name, lost)
                    except SealingKeyMissing as error:
                        self.failed[name] = f"{error}; run `{IMPORT_COMMAND}`"
                    except (PlasmaError, OSError) as error:
                        self.failed[name] = str(error)
                    else:
                        await unmark_lost(self._client, name)
        await self._unseal_records()
        deadline_s = time.monotonic() + _FIRST_START_S
        for spec in self._created:
            if spec.running and not await runs_within(self._client, spec, deadline_s - time.monotonic()):
                self._say(f"warning: {spec.name} has not started yet; see `plasma vm show {spec.name}`")

    async def _unseal_records(self) -> None:
        try:
            for record in (await unseal_records(self._client, self._tls)).sealed:
                self._say(f"warning: {record} stays missing until you run `{IMPORT_COMMAND}`")
        except S3Error as error:
            self._say(f"warning: cannot restore the webhooks: {error}; repeat `{IMPORT_COMMAND}` later")

    async def _newer_backups(self, kind: str, store: Backup) -> list[tuple[Backup, str]]:
        """Return the last backup and the folder of each source that was backed up after the store, newest first."""
        newest: dict[str, tuple[Backup, str]] = {}
        for backup, folder in sorted(await self._backups_of_kind(kind), key=lambda each: -each[0].taken_ns):
            is_ours = not store.cluster or backup.cluster in ("", store.cluster)
            if is_ours and backup.taken_ns > store.taken_ns and (backup.proven or backup.partial):
                key = backup.identity if kind == "vms" and backup.identity else f"{folder}/{backup.identity}"
                newest.setdefault(key, (backup, folder))
        return list(newest.values())

    async def _mark_newer(self, kind: str) -> None:
        """Add the sources of a kind that got their data after the store's backup to the list. It may be repeated."""
        client = self._client
        own_id = f"{(await client.get(LOST)).header.cluster_id:x}"  # A resumed cluster backs up its own store.
        store = next((each for each in await self._place.backups() if each.proven and each.identity != own_id), None)
        if store is None:
            return
        listed, existing = await read_lost(client), await read_incarnations(client, self._tls)
        excluded = {kv.key.decode(): kv.value.decode() for kv in await client.get(EXCLUDED, prefix=True)}
        identities = {name: each.identity for name, each in existing.items()}
        identities |= {name: each.identity for name, each in listed.items()}
        vm_names = {uuid: name for name, uuid in identities.items() if uuid and name.startswith("vms/")}
        for backup, folder in await self._newer_backups(kind, store):
            source = vm_names.get(backup.identity, folder)
            if excluded.get(EXCLUDED + source) in ("", backup.identity):
                continue
            lost, current = listed.get(source), existing.get(source)
            if backup.identity and identities.get(source, "") not in ("", backup.identity):
                command = ["plasma", "backup", "restore-vm" if kind == "vms" else "restore-bucket", str(self._place)]
                command += [folder.partition("/")[2], backup.name, "--as", "NAME"]
                command += ["--key-file", "FILE"] if backup.sealed else []
                advice = f"another of this name is newer than the store's backup; run: {shlex.join(command)}"
                self.left_out[source] = f"{self.left_out[source]}; {advice}" if source in self.left_out else advice
                lost = lost and replace(lost, successor=self.left_out[source])
            elif lost is None and current is None:
                lost, identities[source] = LostSource(identity=backup.identity), backup.identity
            elif lost is None and current is not None and kind == "vms" and current.created_ns <= store.taken_ns:
                lost = LostSource(identity=current.identity, blank_ns=current.created_ns)
            if lost is not None and lost != listed.get(source):
                await client.put(LOST + source, rewrite((await client.get(LOST + source)).first, lost))
                listed[source] = lost

    async def _restore(self, source: str, lost: LostSource) -> None:
        """Restore a source from its newest suitable backup, or from an older one if that turns out to be damaged."""
        kind = source.partition("/")[0]
        if source == OBJECT_SETTINGS and not await self._place.below(source).backups():
            self._say("the separate metadata store has no backup: its access keys and webhooks are lost")
            buckets = [each for each in await stored_sources(self._place) if each.startswith("buckets/")]
            await mark_lost(self._client, buckets, lost.point, self._tls)
            return
        folders = await self._find_backups(source, lost)
        backups = list(folders)
        problem = f"it has no verified backup in {self._place}{' from the chosen time' if lost.point else ''}"
        for backup in by_preference(backups):
            if not backup.proven and not (backup.partial and kind in ("buckets", "images")):
                self._say(f"{source}: skipping {backup.name}: {backup.problem or 'it was never verified'}")
                continue
            if not await wait_until(lambda: self._is_serving(kind), 0 if kind in self._unavailable else _READY_S):
                self._unavailable.add(kind)
                raise PlasmaError("its service is not available yet; join all machines first")
            self._say(f"restoring {source} from {backup.name}")
            try:
                async with holding(self._client, self._place.below(folders[backup]), backup, "disaster recovery"):
                    await self._restore_from(source, lost, folders[backup], backup)
            except ChunkUnreadable:  # An older backup would lose data that may be intact.
                raise
            except (BackupDamaged, ChunkDamaged) as error:
                self._say(f"{source}: {(problem := str(error))}")
            else:
                self._conclude(source, backup, backups)
                return
        if kind == "vms" and any(each.partial for each in await self._find_backups(source, lost)):
            problem += "; `plasma backup restore-vm --allow-damaged` restores its intact data"
        raise PlasmaError(problem)

    def _conclude(self, source: str, used: Backup, backups: list[Backup]) -> None:
        """Record a source as restored, or raise `PlasmaError` if items are missing. Both name a backup to try next."""
        complete = [each.name for each in backups if each.proven and not each.excluded and each.name != used.name]
        advice = f"; the older backup {complete[0]} may have the missing data" if complete else ""
        if missing := self.missing.get(source):
            raise PlasmaError(f"{len(missing)} of its items are missing, and all others are restored{advice}")
        if used.excluded:
            self.missing[source] = dict.fromkeys(
                used.excluded, f"this disk is blank, because a job excludes it{advice}"
            )
        self.restored[source] = used.taken_ns

    async def _find_backups(self, source: str, lost: LostSource) -> dict[Backup, str]:
        """Return a source's own backups, newest first, each with its folder. A renamed VM has several folders."""
        stored = await self._place.below(source).backups()
        folders = {each: source for each in stored if not lost.identity or each.identity in ("", lost.identity)}
        if source.startswith("vms/") and lost.identity:
            everywhere = await self._backups_of_kind("vms")
            folders |= {each: folder for each, folder in everywhere if each.identity == lost.identity}
        own = sorted(folders, key=lambda each: each.taken_ns, reverse=True)
        return {each: folders[each] for each in (lost.point.select(own) if lost.point else own)}

    async def _backups_of_kind(self, kind: str) -> list[tuple[Backup, str]]:
        """Return the backups in all folders of a kind, each with its folder. A run lists them only once."""
        if kind not in self._listings:
            listing: list[tuple[Backup, str]] = []
            for folder in await stored_sources(self._place):
                if folder.startswith(f"{kind}/"):
                    try:
                        listing += [(each, folder) for each in await self._place.below(folder).backups()]
                    except (PlasmaError, OSError) as error:  # This must not block the other sources.
                        self._say(f"{folder}: skipping its backups, which cannot be listed: {error}")
            self._listings[kind] = listing
        return self._listings[kind]

    async def _restore_from(self, source: str, lost: LostSource, folder: str, backup: Backup) -> None:
        client, place = self._client, self._place.below(folder)
        kind, _, name = source.partition("/")
        if kind == "vms":
            vm = (await read_inventory(client)).vms.get(name)
            if vm is not None and vm.spec is not None and vm.spec.created_ns == lost.blank_ns:
                raise PlasmaError(
                    "it first ran after the store's backup, so the cluster has its definition without its data; "
                    f"remove that with `plasma vm delete {name} --purge` first"
                )
            if vm is not None and vm.spec is not None and vm.spec.uuid in (lost.identity, backup.identity):
                self._created.append(vm.spec)  # An interrupted run has already restored it.
                return
            gaps: list[str] = []
            lacking = gaps.append if self._accepts_loss else None
            job = VmRestore(client, self._tls, self._say, recovering=True, exempt=True, site=lost.site, lacking=lacking)
            self._created.append(await job.run(place, backup, self._key, folder.removeprefix("vms/"), name, start=None))
            if gaps:
                self.missing[source] = dict.fromkeys(gaps, "it is sealed")
        elif kind == "metrics":
            tenant = (await read_map(client)).tenants.get(name)
            async with fetched(place, backup, self._key) as file:
                samples = MetricsSource(name, self._tls, self._metrics_token_file)
                await samples.restore(client, file, tenant.retention_ms if tenant else 0)
        elif source == OBJECT_SETTINGS:
            async with (
                open_chunks(place, backup, self._key, source) as reader,
                object_metadata(client, self._tls) as metadata,
            ):
                buckets = [
                    f"buckets/{each}" for each in await restore_object_settings(client, metadata, reader.manifest)
                ]
            await mark_lost(client, buckets, lost.point, self._tls)
        else:
            async with open_chunks(place, backup, self._key, source) as reader:
                restore_items = restore_images if kind == "images" else restore_objects
                outcome = await restore_items(client, reader, name, self._tls, self._say)
            if outcome.missing:
                self.missing[source] = outcome.missing

    async def _is_serving(self, kind: str) -> bool:
        if kind in ("objects", "buckets"):
            async with object_metadata(self._client, self._tls) as metadata:
                return object_health(await read_layout(metadata)).serving
        if kind == "metrics":
            return judge_metrics(await read_map(self._client)).serving
        return bool(await read_names(self._client, vm_records.IMAGE_SERVERS))
