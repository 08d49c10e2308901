"""Operations on hosts."""

from plasmacloud.cli.common.cloud.operations.base import CloudAccess
from plasmacloud.common.authorization.api_paths import at
from plasmacloud.vmc.service.host_details import HostDetails
from plasmacloud.vmc.service.host_status import DeathNote, HostStatus
from plasmacloud.vmc.service.what_if import Outlook


class HostOperations(CloudAccess):
    """The part of `Cloud` that covers hosts."""

    async def hosts(self) -> list[HostStatus]:
        return await self._api.get("/v1/hosts", list[HostStatus])

    async def host(self, name: str) -> HostDetails:
        return await self._api.get(at("hosts", name), HostDetails)

    async def what_if(self, host: str | None) -> Outlook:
        return await self._api.get("/v1/what-if" if host is None else at("hosts", host, "what-if"), Outlook)

    async def drain(self, host: str, reason: str, *, keep_disks: bool) -> None:
        body = {"reason": reason, "keep_disks": keep_disks}
        await self._api.call("POST", at("hosts", host, "drain"), object, body, repeatable=True)

    async def undrain(self, host: str) -> bool:
        """Let a host accept VMs again. Return whether it was drained."""
        return (await self._api.call("POST", at("hosts", host, "undrain"), dict[str, bool]))["was_drained"]

    async def evacuated_vms(self, host: str) -> tuple[str, ...]:

        return await self._api.get(at("hosts", host, "evacuated-vms"), tuple[str, ...])

    async def confirm_dead(self, host: str, operator: str, reason: str) -> str:
        """Declare a host dead. Return the recorded operator, which through the API is the user who is logged in."""

        body = {"operator": operator, "reason": reason}
        return (
            await self._api.call("POST", at("hosts", host, "confirm-dead"), DeathNote, body, repeatable=True)
        ).operator

    async def set_host_tags(self, host: str, tags: list[str]) -> tuple[str, ...]:
        return (await self._api.call("PATCH", at("hosts", host), HostDetails, {"tags": tags}, repeatable=True)).tags

    async def remove_host(self, host: str) -> None:
        await self._api.call("DELETE", at("hosts", host), object)
