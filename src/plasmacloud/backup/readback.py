"""Reads back the backups at a destination on request, and records the results there and in the store."""

import re
from collections.abc import Callable
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from plasmacloud.backup.catalog.index import note_listing
from plasmacloud.backup.catalog.registry import read_destinations
from plasmacloud.backup.destinations import BackupDestination, stored_sources
from plasmacloud.backup.holds import holding
from plasmacloud.backup.integrity import OTHER_KEY, check_source, verify_backup
from plasmacloud.backup.ownership import find_home, read_identity
from plasmacloud.backup.reading import confirm_key
from plasmacloud.backup.restore import choose
from plasmacloud.backup.selection import Selection
from plasmacloud.backup.sources import Source
from plasmacloud.base.errors import ConfigError, PlasmaError, StorageError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.tasks.recorder import recording

_RESTORABLE: Final = "the backups can be restored"


class BackupCheck(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The backup ``name`` of the source ``of``, or the newest one of that source. Without either, all backups."""

    of: str = ""
    name: str | None = None
    boot: bool = False
    boot_expect: str = "login:"
    boot_timeout_s: Annotated[float, msgspec.Meta(gt=0)] = 300.0

    def __post_init__(self) -> None:
        try:
            re.compile(self.boot_expect)
        except re.error as error:
            raise ValueError(f"boot_expect is not a regular expression: {error}") from None


class Readback(NamedTuple):
    """The backups of one cluster at ``home``. ``show`` receives the result for each backup, and ``say`` remarks."""

    client: Client
    home: BackupDestination
    key: bytes | None
    tls: TlsFiles | None
    say: Callable[[str], None]
    show: Callable[[str], None]

    async def run(self, check: BackupCheck) -> None:
        """Verify the selected backups. Raises `StorageError` if one cannot be restored, or could not be checked."""
        of, single = check.of.strip("/"), bool(check.of.strip("/") or check.name or check.boot)
        selection = Selection(
            named=(),
            tls=self.tls,
            boot=("*",) if check.boot else (),
            boot_expect=check.boot_expect,
            boot_timeout_s=check.boot_timeout_s,
        )
        sources = [of] if single else await stored_sources(self.home)
        try:
            async with recording(self.client, "verify", of or ("store" if single else "all"), "backup") as task:
                task.result = _RESTORABLE
                if single:
                    await self._verify_one(self.home.below(of), selection.source(of), check.name, boot=check.boot)
                else:
                    task.result = await verify_all(self.client, self.home, self.key, selection, self.say, self.show)
        finally:
            await self._update_status(sources)

    async def _verify_one(self, place: BackupDestination, source: Source, name: str | None, *, boot: bool) -> None:
        backup = await choose(place, name or next((each.name for each in await place.backups()), None))
        if boot and not (source.kind == "vm" and backup.layout):
            raise ConfigError("only an incremental VM backup can be booted", hint="select one with --of vms/NAME")
        await confirm_key(place, backup, self.key)
        async with holding(self.client, place, backup, "boot check" if boot else "verification"):
            backup = await verify_backup(place, source, replace(backup, read_all_ns=0), self.key, self.client)
        if backup.trial is None or backup.failed:
            raise StorageError(f"{backup.name} cannot be restored: {backup.problem}")
        self.show(f"{backup.name}: {'booted' if boot else 'verified'} in {backup.trial.took_s} s")

    async def _update_status(self, sources: list[str]) -> None:
        try:
            if await find_home(self.home, cluster := await read_identity(self.client)) is not self.home:
                return
            folder = str(self.home).removesuffix(f"/clusters/{cluster.id}")
            is_destination = any(each.place == folder for each in await read_destinations(self.client))
            for source in sources:
                backups = [each for each in await self.home.below(source).backups() if each.cluster in ("", cluster.id)]
                await note_listing(self.client, folder, source, backups, is_destination=is_destination)
        except PlasmaError as error:
            self.say(f"`plasma backup status` will show the results only after the next backup: {error}")


async def verify_all(
    client: Client | None,
    home: BackupDestination,
    key: bytes | None,
    selection: Selection,
    say: Callable[[str], None],
    show: Callable[[str], None],
) -> str:
    """Read back the backups of all sources, and return a summary. A copy is verified without a cluster."""
    results = []
    for source in await stored_sources(home):
        async for name, problem in check_source(client, home.below(source), selection.source(source), key):
            show(f"{source or 'store'}: {name}: {problem or 'verified'}")
            results.append(problem)
    verified, unopened = results.count(""), results.count(OTHER_KEY)
    problems = len(results) - verified - unopened
    if problems:
        hint = "the next backup stores damaged data again; see `plasma backup status`"
        raise StorageError(f"{problems} of {len(results)} backups did not pass", hint=hint)
    if unopened and not verified:
        raise StorageError(f"all backups in {home} need another key", hint="pass it with --key-file")
    if not verified:
        raise ConfigError(f"there are no backups in {home}", hint="check the location")
    if not unopened:
        return _RESTORABLE
    say(summary := f"{verified} of {len(results)} backups were verified; the others need another key")
    return summary
