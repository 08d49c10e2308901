"""Operations on networks."""

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from plasmacloud.cli.common.cloud.operations.base import CloudAccess
from plasmacloud.cli.common.cloud.transport import ApiRefused
from plasmacloud.client.errors import Unavailable
from plasmacloud.identity.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.common.network_model.changes import Change
    from plasmacloud.common.network_model.topology import Topology

_EDIT_ATTEMPTS: Final = 10


class NetworkOperations(CloudAccess):
    """The part of `Cloud` that covers networks."""

    async def change_networks(self, edit: "Callable[[Topology], Topology]", *, trial_s: int, dry_run: bool) -> "Change":
        from plasmacloud.common.network_model.changes import Change
        from plasmacloud.common.network_model.state import NetworkState
        from plasmacloud.operations.api.networks import EDIT_CONFLICT, edit_between

        attempts_left, query = _EDIT_ATTEMPTS, {"trial": trial_s, "dry_run": dry_run}
        while True:
            before = NetworkState((await self.state("networks")).view).topology
            try:
                body = edit_between(before, edit(before))
                return await self._api.call("POST", "/v1/topology/edits", Change, body, query=query, repeatable=dry_run)
            except ApiRefused as refused:
                if refused.kind != EDIT_CONFLICT or not (attempts_left := attempts_left - 1):
                    raise

    async def end_trial(self, project: str, *, keep: bool) -> "Change":
        from plasmacloud.common.network_model.changes import Change

        return await self._api.call(
            "POST", at("topology", "confirm" if keep else "revert"), Change, query={"project": project}
        )

    async def hosts_behind(self, revision: int, within_s: float) -> list[str]:
        """Wait until all live hosts have applied a network change, and return those that have not."""

        try:
            query = {"revision": revision, "seconds": math.ceil(within_s)}
            return await self._api.get("/v1/topology/hosts-behind", list[str], query)
        except Unavailable:  # The change is stored even if the wait fails.
            return ["any host"]
