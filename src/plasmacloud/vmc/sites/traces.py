"""Finds out whether a VM that this site no longer has was replicated after its backup."""

from plasmacloud.client import Client
from plasmacloud.vmc.model.origins import is_same_vm
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.site_roles import TOMBSTONES, SiteLink, knows
from plasmacloud.vmc.sites.records import OBSERVATIONS, Observations, decode, tombstones_in


async def read_later_link(client: Client, saved: VmSpec) -> SiteLink | None:
    """Return the history that the VM's tombstone or the other site's last report has, and ``saved`` lacks."""
    tombstones = tombstones_in({kv.key.decode(): kv for kv in await client.get(TOMBSTONES, prefix=True)})
    peer = (decode((await client.get(OBSERVATIONS)).first, Observations) or Observations()).peer
    reported = {uuid: vm.link for uuid, vm in (peer.former | peer.vms).items()}
    for uuid, link in (*tombstones.items(), *reported.items()):
        if is_same_vm(uuid, saved.uuid) and not (saved.former_site and knows(saved.former_site, link)):
            return SiteLink(role=link.role, promotions=link.promotions)
    return None
