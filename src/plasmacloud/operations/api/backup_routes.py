"""The routes that list, take and restore the backups of a VM.

The destination is a setting of the server, so that a caller can neither read nor write any other path or bucket.
"""

import socket
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from litestar import Controller, get, post
from litestar.types import Scope

from plasmacloud.base.errors import ConfigError
from plasmacloud.client import Client
from plasmacloud.client.errors import after_commit
from plasmacloud.common.authorization.guard import needs, require
from plasmacloud.common.authorization.projects import project_of, qualify
from plasmacloud.common.http_api.problems import CONFLICT, INVALID, NOT_FOUND, OUTCOME_UNKNOWN, STORE, Problem, refusals
from plasmacloud.operations.backup.creation import take_recorded_backup
from plasmacloud.operations.backup.destinations import BackupDestination, open_destination
from plasmacloud.operations.backup.encryption import read_key
from plasmacloud.operations.backup.inventory import project_created_ns, read_names
from plasmacloud.operations.backup.ownership import claim_home, find_home, read_identity
from plasmacloud.operations.backup.quota import admit_backup
from plasmacloud.operations.backup.records import BY_USER, LOST, Backup
from plasmacloud.operations.backup.services.old_formats import restore_images_of
from plasmacloud.operations.backup.services.vm_restore import VmRestore, finish_restore
from plasmacloud.operations.backup.services.vms import VmSource
from plasmacloud.vmc.api.snapshot_routes import PoolAccess
from plasmacloud.vmc.service.vm_devices import find_vm
from plasmacloud.vmc.service.vms import check_name

_FIRST_START_S: Final = 120.0
_REFUSALS: Final = refusals(NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE)


class BackupTarget(NamedTuple):
    """A backup destination, with the files that hold its encryption key and its S3 credentials."""

    place: str
    key_file: Path | None = None
    s3_credentials: Path | None = None


class Backups:
    """The backup destination of one server, if it has any."""

    def __init__(self, target: BackupTarget | None) -> None:
        self._target = target

    def open(self) -> tuple[BackupDestination, bytes | None]:
        """Return the destination and the encryption key. Raises `Problem`."""
        if self._target is None:
            hint = "an administrator can set `to` under [backup] in server.toml, or pass --backup-to"
            raise Problem(CONFLICT, "this server has no backup destination", hint=hint)
        place, key_file, credentials = self._target
        try:
            return open_destination(place, credentials), None if key_file is None else read_key(key_file)
        except ConfigError as error:
            raise Problem(CONFLICT, f"the server's backup destination is unusable: {error}", hint=error.hint) from None

    async def of_vm(self, client: Client, vm: str) -> tuple[BackupDestination, list[Backup], bytes | None]:
        """Return a VM's location, backups and key, without the backups of other clusters and of earlier projects."""
        top, key = self.open()
        place = (await find_home(top, await read_identity(client))).below(f"vms/{check_name(vm)}")
        created_ns = await project_created_ns(client, project_of(vm))
        return place, [each for each in await place.backups() if each.is_of_project(created_ns)], key


class VmBackup(msgspec.Struct, frozen=True, kw_only=True):
    """A backup of a VM. ``verified`` means that a test restore has succeeded, and ``problem`` why one has failed.

    ``size_bytes`` is the space that the backup added to its destination.
    """

    name: str
    vm: str
    taken_ns: int
    size_bytes: int
    encrypted: bool
    verified: bool
    problem: str | None


class RestoreRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The VM to create from a backup, in the same project. ``name`` and ``pool`` default to the original ones."""

    name: str = ""
    pool: str = ""
    start: bool = False


class RestoredVm(msgspec.Struct, frozen=True, kw_only=True):
    """A VM that was created from a backup. Its ``temporary_images`` can be deleted after its first start."""

    name: str
    backup: str
    remarks: list[str]
    temporary_images: list[str]


class BackupRoutes(Controller):
    """Routes for the backups of a VM."""

    path = "/v1/vms/{name:str}/backups"
    tags = ["backups"]  # noqa: RUF012 - Litestar's convention

    @get("/", summary="List a VM's backups", responses=refusals(NOT_FOUND, CONFLICT), opt=needs("backup.read"))
    async def list_backups(self, name: str, client: Client, backups: Backups) -> list[VmBackup]:
        """Return the backups, newest first. The VM need not exist any more."""
        _, stored, _ = await backups.of_vm(client, name)
        return [_answer(name, backup) for backup in stored]

    @post("/", summary="Back up a VM", responses=_REFUSALS, opt=needs("backup.create"))
    async def create_backup(self, name: str, client: Client, pools: PoolAccess, backups: Backups) -> VmBackup:
        """Take a backup, verify it by a test restore, and then answer. The VM keeps running."""
        await find_vm(client, name)
        source, machine = VmSource(name, pools.tls), socket.gethostname().partition(".")[0]
        if source.below in await read_names(client, LOST):
            raise Problem(CONFLICT, f"{name} is waiting to be restored, so its backup would be empty")
        top, key = backups.open()
        home, cluster = await claim_home(client, top, machine)

        async def backups_of(vm: str) -> list[Backup]:
            return (await backups.of_vm(client, vm))[1]

        await admit_backup(client, name, backups_of)
        place = home.below(source.below)
        return _answer(
            name,
            await take_recorded_backup(
                client, place, source, machine=machine, key=key, trial=True, keep=0, series=BY_USER, cluster=cluster
            ),
        )

    @post(
        "/{backup:str}/restore",
        summary="Restore a backup as a new VM",
        responses=_REFUSALS,
        opt=needs("backup.restore"),
    )
    async def restore_backup(
        self,
        name: str,
        backup: str,
        data: RestoreRequest,
        client: Client,
        pools: PoolAccess,
        backups: Backups,
        scope: Scope,
    ) -> RestoredVm:
        """Create a VM from the backup, and answer when its data is in the pool. An existing VM is never overwritten."""
        new = check_name(qualify(data.name, project_of(name)) or name)
        if project_of(new) != project_of(name):
            raise Problem(INVALID, "a backup can be restored only in its own project")
        require(scope, "vm.put", new)
        require(scope, "network.change", new)  # The VM rejoins its security groups.
        if new != name:
            require(scope, "vm.export", name)  # The copy shows all of its data, possibly to other users.
        if data.start:
            require(scope, "vm.start", new)
        place, stored, key = await backups.of_vm(client, name)
        chosen = next((each for each in stored if each.name == backup), None)
        if chosen is None:
            raise Problem(NOT_FOUND, f"{name} has no backup {backup!r}")
        remarks: list[str] = []
        job = VmRestore(client, pools.tls, remarks.append, pool=data.pool or None)
        spec = await job.run(place, chosen, key, name, new, start=data.start)
        with after_commit():
            cleaned = await finish_restore(client, spec, pools.tls, _FIRST_START_S)
        return RestoredVm(
            name=new, backup=backup, remarks=remarks, temporary_images=[] if cleaned else restore_images_of(spec)
        )


def _answer(vm: str, backup: Backup) -> VmBackup:
    return VmBackup(
        name=backup.name,
        vm=vm,
        taken_ns=backup.taken_ns,
        size_bytes=backup.size_bytes,
        encrypted=backup.sealed,
        verified=backup.proven,
        problem=backup.problem or None,
    )
