"""The routes of ``/v1/cluster/defaults``."""

import msgspec
from litestar import Controller, get, patch

from plasmacloud.base.problems import CONFLICT, OUTCOME_UNKNOWN, STORE
from plasmacloud.client import Client
from plasmacloud.client.errors import after_commit
from plasmacloud.common.http_api.guard import needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.identity.request_notes import current_notes
from plasmacloud.operations import defaults
from plasmacloud.operations.defaults import Default, DefaultsChange


class DefaultsRoutes(Controller):
    """Routes for the defaults that a release has changed."""

    path = "/v1/cluster/defaults"
    tags = ["cluster"]  # noqa: RUF012 - Litestar's convention

    @get("/", summary="List the defaults", responses=refusals(STORE), opt=needs("cluster.admin"))
    async def list_defaults(self, client: Client) -> list[Default]:
        """Return each default beside the value that a new cluster gets. An upgrade changes none of them."""
        return await defaults.list_defaults(client)

    @patch(
        "/",
        summary="Adopt or choose defaults",
        responses=refusals(CONFLICT, OUTCOME_UNKNOWN, STORE),
        opt=needs("cluster.admin"),
    )
    async def change_defaults(self, data: DefaultsChange, client: Client) -> list[Default]:
        """Change the named defaults together. Existing VMs and images keep their settings."""
        current_notes().details = str(msgspec.to_builtins(data))
        await defaults.change_defaults(client, data)
        with after_commit():
            return await defaults.list_defaults(client)
