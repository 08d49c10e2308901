"""Operations on hosts."""

from plasmacloud.cli.common.cloud.operations.base import CloudAccess
from plasmacloud.common.authorization.api_paths import at
from plasmacloud.vmc.service import hosts
from plasmacloud.vmc.service.host_details import HostDetails, read_host
from plasmacloud.vmc.service.host_status import DeathNote, HostStatus, host_statuses
from plasmacloud.vmc.service.what_if import Outlook, simulate_host_loss


class HostOperations(CloudAccess):
    """The part of `Cloud` that covers hosts."""

    async def hosts(self) -> list[HostStatus]:
        if self._api:
            return await self._api.get("/v1/hosts", list[HostStatus])
        return host_statuses(await self.inventory())

    async def host(self, name: str) -> HostDetails:
        if self._api:
            return await self._api.get(at("hosts", name), HostDetails)
        return await read_host(self._client, name)

    async def what_if(self, host: str | None) -> Outlook:
        if self._api:
            return await self._api.get("/v1/what-if" if host is None else at("hosts", host, "what-if"), Outlook)
        return await simulate_host_loss(self._client, host)

    async def drain(self, host: str, reason: str, *, keep_disks: bool) -> None:
        if self._api:
            body = {"reason": reason, "keep_disks": keep_disks}
            await self._api.call("POST", at("hosts", host, "drain"), object, body, repeatable=True)
        else:
            await hosts.drain(self._client, host, reason=reason, disks=not keep_disks)

    async def undrain(self, host: str) -> bool:
        """Let a host accept VMs again. Return whether it was drained."""
        if self._api:
            return (await self._api.call("POST", at("hosts", host, "undrain"), dict[str, bool]))["was_drained"]
        return await hosts.undrain(self._client, host)

    async def evacuated_vms(self, host: str) -> tuple[str, ...]:
        from plasmacloud.vmc.service.evacuated_vms import read_evacuated_vms

        if self._api:
            return await self._api.get(at("hosts", host, "evacuated-vms"), tuple[str, ...])
        return await read_evacuated_vms(self._client, host)

    async def confirm_dead(self, host: str, operator: str, reason: str) -> str:
        """Declare a host dead. Return the recorded operator, which through the API is the user who is logged in."""
        from plasmacloud.vmc.service.confirm_dead import confirm_dead

        if self._api:
            body = {"operator": operator, "reason": reason}
            return (
                await self._api.call("POST", at("hosts", host, "confirm-dead"), DeathNote, body, repeatable=True)
            ).operator
        return (await confirm_dead(self._client, host, operator=operator, reason=reason)).operator

    async def set_host_tags(self, host: str, tags: list[str]) -> tuple[str, ...]:
        if self._api:
            return (await self._api.call("PATCH", at("hosts", host), HostDetails, {"tags": tags}, repeatable=True)).tags
        return await hosts.set_tags(self._client, host, tags)

    async def remove_host(self, host: str) -> None:
        if self._api:
            await self._api.call("DELETE", at("hosts", host), object)
        else:
            await hosts.remove(self._client, host)
