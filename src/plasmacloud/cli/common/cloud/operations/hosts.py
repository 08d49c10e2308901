"""Operations on hosts."""

from plasmacloud.cli.common.cloud.operations.base import CloudAccess
from plasmacloud.identity.api_paths import at


class HostOperations(CloudAccess):
    """The part of `Cloud` that covers hosts."""

    async def drain(self, host: str, reason: str, *, keep_disks: bool) -> None:
        body = {"reason": reason, "keep_disks": keep_disks}
        await self._api.call("POST", at("hosts", host, "drain"), object, body, repeatable=True)

    async def undrain(self, host: str) -> bool:
        """Let a host accept VMs again. Return whether it was drained."""
        return (await self._api.call("POST", at("hosts", host, "undrain"), dict[str, bool]))["was_drained"]

    async def evacuated_vms(self, host: str) -> tuple[str, ...]:

        return await self._api.get(at("hosts", host, "evacuated-vms"), tuple[str, ...])
