"""The routes that end the silence of a restored cluster."""

from litestar import Controller, delete, get

from plasmacloud.client import Client
from plasmacloud.control import silence
from plasmacloud.operations.api.administration.access import CHANGE, READ


class SilenceRoutes(Controller):
    """A restored cluster takes no backups, and sends nothing outside, until it is resumed."""

    path = "/v1/backup-silence"
    tags = ["backups"]  # noqa: RUF012 - Litestar's convention

    @get("/", summary="Get whether the cluster is silent", **READ)
    async def get_silence(self, client: Client) -> dict[str, bool]:
        """Return whether the cluster was restored and has not been resumed."""
        return {"silent": await silence.is_silent(client)}

    @delete("/", summary="Resume a restored cluster", **CHANGE)
    async def end_silence(self, client: Client) -> dict[str, bool]:
        """Resume backups, replication and notifications in the original's place."""
        await silence.resume(client)
        return {"silent": False}
