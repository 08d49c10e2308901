"""``/v1/site``: an operator's routes for the second site."""

import asyncio
import time
from typing import Annotated, Final

import msgspec
from litestar import Controller, delete, get, patch, post
from litestar.params import QueryParameter
from litestar.types import Scope
from msgspec.structs import replace

from plasmacloud.base.problems import CONFLICT, NOT_FOUND, OUTCOME_UNKNOWN, STORE
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.common.http_api.access import Access
from plasmacloud.common.http_api.discovery import read_servers
from plasmacloud.common.http_api.guard import GRANTS_ACCESS, actor_of, needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.operations.api.site_services import read_services
from plasmacloud.vmc.api.pool_access import PoolAccess
from plasmacloud.vmc.model.inventory import InventoryReader
from plasmacloud.vmc.service.visibility import sees_vm
from plasmacloud.vmc.sites import operations, pairing, rehearsal
from plasmacloud.vmc.sites.peer import SiteAddress
from plasmacloud.vmc.sites.records import Replicated, SiteSelection, SiteSettings
from plasmacloud.vmc.sites.status import SiteStatus, site_status

_REFUSALS: Final = refusals(NOT_FOUND, CONFLICT, OUTCOME_UNKNOWN, STORE)
_ADMIN: Final = needs("cluster.admin")
_PAIR: Final = needs("iam.change") | GRANTS_ACCESS
"""A paired site can read the disks of replicated VMs in every project, so pairing is the grant of a credential."""
_DryRun = Annotated[bool, QueryParameter(description="Only check the request, and list the VMs.")]


class SiteUrls(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Where the other site reaches this one, and the CA that it must trust. The defaults are the cluster's own."""

    urls: tuple[str, ...] = ()
    ca: str = ""


class SitePairing(SiteUrls, frozen=True, kw_only=True):
    """The other site's token, and the names here of its networks and pools."""

    token: str
    networks: dict[str, str] = {}
    pools: dict[str, str] = {}


class SiteToken(msgspec.Struct, frozen=True):
    token: str


class SiteChange(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Changes to the settings. The maps are extended, and a name that maps to itself is removed."""

    networks: dict[str, str] = {}
    pools: dict[str, str] = {}
    bandwidth: Annotated[int, msgspec.Meta(ge=0, le=1 << 50)] | None = None
    lag_target_s: Annotated[float, msgspec.Meta(ge=1, le=10**7)] | None = None

    def applied_to(self, old: SiteSettings) -> SiteSettings:
        return replace(
            operations.require_pair(old),
            networks={there: here for there, here in (old.networks | self.networks).items() if there != here},
            pools={there: here for there, here in (old.pools | self.pools).items() if there != here},
            bandwidth=old.bandwidth if self.bandwidth is None else self.bandwidth,
            lag_target_s=self.lag_target_s or old.lag_target_s,
        )


class OwnSite:
    """What this server knows about its own site."""

    def __init__(self, access: Access, tls: TlsFiles | None) -> None:
        self._url = access.url
        self._ca = next((each.authority for each in (tls, access.tls) if each and each.authority), None)
        self.reader = InventoryReader()

    async def address(self, client: Client, given: SiteUrls) -> SiteAddress:
        urls = given.urls or (await read_servers(client)).api or (self._url,)
        ca = given.ca or ("" if self._ca is None else await asyncio.to_thread(self._ca.read_text))
        return pairing.new_address(urls, ca, pinned=bool(given.urls))


class SiteRoutes(Controller):
    """Routes for the second site. Requests that change roles return at once, with the VMs' earlier status."""

    path = "/v1/site"
    tags = ["site"]  # noqa: RUF012 - Litestar's convention

    @get("/", summary="Get the status of replication", responses=refusals(STORE), opt=_ADMIN)
    async def get_site(self, client: Client, scope: Scope, pools: PoolAccess) -> SiteStatus:
        """Return what the loss of either site would cost now, for VMs, buckets and metrics."""
        view, actor = await operations.read_view(client), actor_of(scope)
        status = site_status(view.inventory, view.state, time.time_ns(), await read_services(client, pools.tls))
        return status.reduced_to(lambda name: sees_vm(actor, name))

    @patch("/", summary="Change the maps or the limits", responses=_REFUSALS, opt=_ADMIN)
    async def set_site(self, data: SiteChange, client: Client) -> SiteSettings:
        """Change this site's settings. Existing standbys stay in their pools."""
        pairing.check_networks(data.networks)
        return await pairing.change_settings(client, data.applied_to)

    @post("/token", status_code=200, summary="Create a pairing token", responses=_REFUSALS, opt=_PAIR)
    async def create_site_token(self, data: SiteUrls, client: Client, own_site: OwnSite) -> SiteToken:
        """Return a token that works once, within an hour."""
        return SiteToken(await pairing.invite(client, await own_site.address(client, data)))

    @post("/pair", status_code=204, summary="Pair with another cluster", responses=_REFUSALS, opt=_PAIR)
    async def pair_site(self, data: SitePairing, client: Client, own_site: OwnSite) -> None:
        """Pair with the cluster that has issued the token, in place of any earlier one."""
        await pairing.pair(client, data.token, await own_site.address(client, data), data.networks, data.pools)

    @delete("/pair", summary="Forget the other site", responses=_REFUSALS, opt=_ADMIN)
    async def unpair_site(self, client: Client) -> None:
        """Revoke the other site's token. Primaries that may start become ordinary VMs, and standbys stay."""
        await pairing.unpair(client)

    @post("/add", status_code=200, summary="Replicate VMs", responses=_REFUSALS, opt=_ADMIN)
    async def add_to_site(self, data: SiteSelection, client: Client) -> list[str]:
        """Replicate the selected VMs, and later VMs with these tags or projects. Return their names."""
        return await operations.add(client, data)

    @post("/remove", status_code=200, summary="Stop replicating VMs", responses=_REFUSALS, opt=_ADMIN)
    async def remove_from_site(self, data: SiteSelection, client: Client) -> list[str]:
        """Stop replicating the selected VMs, and return their names. Their standbys stay."""
        return await operations.remove(client, data)

    @post("/switchover", status_code=202, summary="Hand VMs to the other site", responses=_REFUSALS, opt=_ADMIN)
    async def switch_site(self, data: SiteSelection, client: Client, dry_run: _DryRun = False) -> list[Replicated]:
        """Shut the VMs down, send their last writes, and start them at the other site."""
        return await operations.switch_over(client, data, dry_run=dry_run)

    @post("/promote", status_code=202, summary="Take VMs over", responses=_REFUSALS, opt=_ADMIN)
    async def promote_site(self, data: SiteSelection, client: Client, dry_run: _DryRun = False) -> list[Replicated]:
        """Start the VMs here without the other site. Unusable VMs that were not named get the role ``skipped``."""
        return await operations.promote(client, data, dry_run=dry_run)

    @post("/resume", status_code=202, summary="Start this site's waiting VMs", responses=_REFUSALS, opt=_ADMIN)
    async def resume_site(self, data: SiteSelection, client: Client, dry_run: _DryRun = False) -> list[Replicated]:
        """Let this site's primaries start without the other site, and cancel their switchovers."""
        return await operations.resume(client, data, dry_run=dry_run)

    @post("/withdraw", status_code=202, summary="Undo a promotion", responses=_REFUSALS, opt=_ADMIN)
    async def withdraw_site(self, data: SiteSelection, client: Client, dry_run: _DryRun = False) -> list[Replicated]:
        """Fence the VMs whose promotion the other site has not learnt of, so that it keeps running them."""
        return await operations.withdraw(client, data, dry_run=dry_run)

    @post("/demote", status_code=202, summary="Release the data of fenced VMs", responses=_REFUSALS, opt=_ADMIN)
    async def demote_site(
        self, data: SiteSelection, client: Client, dry_run: _DryRun = False, discard: bool = False
    ) -> list[Replicated]:
        """Let the other site overwrite the VMs, after a snapshot unless ``discard`` is set.

        A VM that is not fenced must be named.
        """
        return await operations.demote(client, data, dry_run=dry_run, discard=discard)

    @post("/compare", status_code=202, summary="Compare VMs with their standbys", responses=_REFUSALS, opt=_ADMIN)
    async def compare_sites(self, data: SiteSelection, client: Client, repair: bool = False) -> list[Replicated]:
        """Request a comparison of every byte. Its result is ``differing_bytes`` in the status."""
        return await operations.compare(client, data, repair=repair)

    @post("/rehearsal", status_code=200, summary="Boot isolated copies of standbys", responses=_REFUSALS, opt=_ADMIN)
    async def begin_rehearsal(
        self,
        data: SiteSelection,
        client: Client,
        pools: PoolAccess,
        keep_s: Annotated[float, QueryParameter(gt=0, le=10**7, description="When the copies expire.")] = 86400.0,
        dry_run: _DryRun = False,
    ) -> list[rehearsal.RehearsalCopy]:
        """Copy the standbys, and start the copies on networks without uplinks."""
        return await rehearsal.begin(client, pools.tls, data, keep_s, dry_run=dry_run)

    @delete("/rehearsal", status_code=200, summary="Delete the copies of a rehearsal", responses=_REFUSALS, opt=_ADMIN)
    async def end_rehearsal(self, client: Client) -> list[str]:
        """Delete the copies, and return their names."""
        return await rehearsal.end(client)
