"""The routes of the cluster's backup destinations and of their catalogue."""

import contextlib
from collections.abc import Iterator
from typing import Any, Final

import msgspec
from litestar import Controller, delete, get, patch, post, put

from plasmacloud.backup.catalog import administration
from plasmacloud.backup.catalog.addition import (
    KeyCopy,
    NewDestination,
    add_destination,
    change_destination,
    confirm_key_copy,
)
from plasmacloud.backup.catalog.administration import CatalogSource, DestinationStatus
from plasmacloud.backup.catalog.index import rescan
from plasmacloud.backup.catalog.registry import Destination, NoSuchDestination
from plasmacloud.backup.catalog.usage import measure
from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.patches import patch_type
from plasmacloud.base.problems import CONFLICT, NOT_FOUND, OUTCOME_UNKNOWN, STORE, Problem
from plasmacloud.client import Client, ClientError
from plasmacloud.common.http_api.guard import GRANTS_ACCESS, needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.identity.request_notes import current_notes
from plasmacloud.operations.api.backup_routes import Backups

_REFUSALS: Final = refusals(NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE)
_ADMIN: Final = needs("cluster.admin")
_ONE: Final = "/backup-destinations/{destination:str}"
DestinationPatch: Any = patch_type(NewDestination, without=("place", "key", "unencrypted"))


class ScanResult(msgspec.Struct, frozen=True):
    """The number of backups that a scan has found, without those of the store."""

    backups: int


class BackupCatalogRoutes(Controller):
    """Routes for the cluster's destinations."""

    path = "/v1"
    tags = ["backups"]  # noqa: RUF012 - Litestar's convention

    @get("/backup-catalog", summary="List the sources that have backups", responses=refusals(STORE), opt=_ADMIN)
    async def list_sources(self, client: Client) -> list[CatalogSource]:
        """Return the sources of all projects, including deleted ones."""
        return await administration.list_sources(client)

    @get("/backup-destinations", summary="List backup destinations", responses=refusals(STORE), opt=_ADMIN)
    async def list_destinations(self, client: Client) -> list[DestinationStatus]:
        """Return the destinations, with the machines that can and cannot use them."""
        return await administration.list_destinations(client)

    @put(_ONE, status_code=204, summary="Add a backup destination", responses=_REFUSALS, opt=_ADMIN | GRANTS_ACCESS)
    async def put_destination(self, destination: str, data: NewDestination, client: Client, backups: Backups) -> None:
        """Test the destination, and store it. No route returns its key or its credentials.

        Its backups reveal the whole store, so this needs a credential that may grant access.
        """
        current_notes().details = data.place
        with _as_refusal():
            await add_destination(client, backups, destination, data)

    @patch(
        _ONE, status_code=204, summary="Change a backup destination", responses=_REFUSALS, opt=_ADMIN | GRANTS_ACCESS
    )
    async def patch_destination(
        self, destination: str, data: DestinationPatch, client: Client, backups: Backups
    ) -> None:
        """Test and store the given S3 settings, and keep all others."""
        stored = await _find(client, destination)
        with _as_refusal():
            await change_destination(client, backups, stored, data)

    @post(f"{_ONE}/confirm-key", status_code=204, summary="Confirm a copy of a key", responses=_REFUSALS, opt=_ADMIN)
    async def confirm_key(self, destination: str, data: KeyCopy, client: Client) -> None:
        """Compare the caller's copy with the destination's key. Until then, its backups do not count as protection."""
        await confirm_key_copy(client, await _find(client, destination), data)

    @post(f"{_ONE}/rescan", status_code=200, summary="Rescan a backup destination", responses=_REFUSALS, opt=_ADMIN)
    async def rescan_destination(self, destination: str, client: Client, backups: Backups) -> ScanResult:
        """Rebuild its part of the catalogue from its files, and measure its space."""
        stored = await _find(client, destination)
        count = await rescan(client, usable := (await backups.by_place(client)).get(stored.place, stored))
        await measure(client, usable)
        return ScanResult(count)

    @delete(_ONE, summary="Forget a backup destination", responses=_REFUSALS, opt=_ADMIN)
    async def delete_destination(self, destination: str, client: Client) -> None:
        """Forget it and its stored key. Its files stay, and it returns if a machine still declares it."""
        await administration.delete_destination(client, await _find(client, destination))


async def _find(client: Client, name: str) -> Destination:
    try:
        return await administration.find_destination(client, name)
    except NoSuchDestination as error:
        raise Problem(NOT_FOUND, str(error), hint=error.hint) from None


@contextlib.contextmanager
def _as_refusal() -> Iterator[None]:
    try:
        yield
    except (ClientError, ConfigError):
        raise
    except PlasmaError as error:
        raise ConfigError(f"the destination cannot be used: {error}", hint=error.hint) from error
