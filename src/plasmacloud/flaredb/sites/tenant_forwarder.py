"""The forwarder of one tenant: it checks the destination and the roles, runs a `Transfer`, and saves the progress."""

import time
from typing import Final

from msgspec.structs import replace

from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.logging import get_logger
from plasmacloud.control.silence import RESUME_COMMAND, is_silent
from plasmacloud.flaredb.errors import MetricsError, RegionUnavailable
from plasmacloud.flaredb.node.router import RegionRouter
from plasmacloud.flaredb.old_formats import cursors_prefix, read_cursors
from plasmacloud.flaredb.sites.delivery import Delivery
from plasmacloud.flaredb.sites.destination import Destination
from plasmacloud.flaredb.sites.roles import Role, SiteInfo, SiteRecord, follow
from plasmacloud.flaredb.sites.state import ForwardState, Link, read_link
from plasmacloud.flaredb.sites.status import ReplicationStatus, replication_status
from plasmacloud.flaredb.sites.transfer import Transfer

_IDLE_SAVE_S: Final = 2.0

log = get_logger("flaredb")


class TenantForwarder:
    """All progress is in ChainFire, so another store can continue. ``refused`` counts permanently refused requests."""

    def __init__(self, router: RegionRouter, name: str) -> None:
        self.refused = 0
        self._router, self._client, self._name = router, router.client, name
        self._transfer = Transfer(router)
        self._destination: Destination | None = None
        self._link: Link | None = None

    def status(self) -> ReplicationStatus | None:
        return None if self._link is None else replication_status(self._link, time.time())

    async def catch_up(self) -> None:
        """Run steps until nothing is left to do. A failure is recorded for the status commands, and raised."""
        while True:
            link = self._link = await read_link(self._client, self._name)
            try:
                if await self._step(link):
                    return
            except PlasmaError as error:
                await self.close()
                await self._save(link, replace(link.state, error=str(error)[:500]))
                raise

    async def close(self) -> None:
        destination, self._destination = self._destination, None
        if destination is not None:
            await destination.close()

    async def _step(self, link: Link) -> bool:
        """Make at most one change to the records. Return True if there is nothing more to do for now."""
        state, tenant = link.state, link.tenant
        if link.account is None:
            return True
        if (state.account_revision, state.term, state.source) != (
            link.account_revision,
            link.site.term,
            tenant.identity,
        ):
            await self._save(link, _initial_state(link, link.site))
            return False
        await self._check_own_site()
        if self._destination is None or self._destination.account != link.account:
            await self.close()
            self._destination = Destination(link.account)
        await (destination := self._destination).identify()
        if (other := destination.site) and (site := follow(link.site, tenant.identity, other)) != link.site:
            await self._change_role(link, site, other)
            return False
        if link.role is not Role.PRIMARY:
            await self._save(link, replace(state, error=""))
            return True
        _check_direction(link, other)
        if await _has_lost_data(destination, state):
            log.warning("forwarding destination has lost its data; sending all samples again", tenant=self._name)
            await self._save(link, _initial_state(link, link.site))
            return False
        if not state.positions and await self._inherit_cursors(link):
            return False
        delivery = Delivery(destination, link.site.term)
        state, complete = await self._transfer.step(tenant, state, delivery)
        state = await self._account_for(delivery, destination, state)
        await self._save(link, replace(state, flushed=link.flush_revision) if complete else state)
        return complete

    async def _check_own_site(self) -> None:
        if await is_silent(self._client):
            raise MetricsError(f"the cluster was restored from a backup and waits for `{RESUME_COMMAND}`")
        if not await self._router.refresh(self._name):
            raise RegionUnavailable("ChainFire is unreachable")

    async def _inherit_cursors(self, link: Link) -> bool:
        """Continue where an earlier release has stopped. Return whether it had left any cursors."""
        cursors = await read_cursors(self._client, self._name)
        if not cursors:
            return False
        if not link.site.term.epoch and all(each.target == link.account_revision for each in cursors.values()):
            at_s, positions = (
                min(each.at_s for each in cursors.values()),
                {key: each.index for key, each in cursors.items()},
            )
            await self._save(
                link, replace(link.state, positions=positions, complete_s=at_s, newest_ms=int(at_s * 1000))
            )
        await self._client.delete(cursors_prefix(self._name), prefix=True)
        return True

    async def _change_role(self, link: Link, site: SiteRecord, other: SiteInfo) -> None:
        state, role = _initial_state(link, site), site.role(link.tenant.identity)
        if link.role is Role.STANDBY and role is Role.PRIMARY:
            # The failback has compared the sites, and clients cannot write here before the transaction below.
            positions = {
                each.id: (await self._router.changes(self._name, each, 0)).index for each in link.tenant.regions
            }
            state = replace(
                state,
                destination=other.identity,
                positions=positions,
                backfill_ms=other.record.resend_from_ms,
                newest_ms=int(state.complete_s * 1000),
            )
        if (await self._client.txn(link.update(site=site, state=state))).succeeded:
            log.warning("tenant has a new role", tenant=self._name, role=role.value, epoch=site.term.epoch)

    async def _account_for(self, delivery: Delivery, destination: Destination, state: ForwardState) -> ForwardState:
        for refusal in delivery.refusals:
            state = state.with_refusal(refusal)
        for reason in dict.fromkeys(each.reason for each in delivery.refusals):
            log.warning("remote write destination permanently rejected samples", tenant=self._name, problem=reason)
        self.refused += len(delivery.refusals)
        old, new = state.sentinel, delivery.accepted if destination.is_prometheus else None
        # The old sentinel is checked again, because the destination may have been emptied during this step.
        if new and (not old or (new.at_ms > old.at_ms and await destination.has(old))) and await destination.has(new):
            state = replace(state, sentinel=new)
        identity = destination.site.identity if destination.site else state.destination
        return replace(
            state,
            destination=identity,
            newer_destination=0,
            newest_ms=max(state.newest_ms, delivery.newest_ms),
            error="",
        )

    async def _save(self, link: Link, state: ForwardState) -> None:
        """Store a state unless the records have changed meanwhile, in which case the next step repeats the work."""
        is_idle = replace(state, complete_s=link.state.complete_s) == link.state
        if not is_idle or abs(state.complete_s - link.state.complete_s) >= _IDLE_SAVE_S:
            await self._client.txn(link.update(state=state))


def _initial_state(link: Link, site: SiteRecord) -> ForwardState:
    """Return the state that sends everything again. A restored tenant stays on hold until the next term."""
    before = link.state
    newer = before.newer_destination or (before.destination if before.source != link.tenant.identity else 0)
    return ForwardState(
        newer_destination=newer if site.term.epoch <= before.term.epoch else 0,  # A restored record may be older.
        account_revision=link.account_revision,
        term=site.term,
        source=link.tenant.identity,
        complete_s=time.time(),
    )


def _check_direction(link: Link, other: SiteInfo | None) -> None:
    """Raise `MetricsError` if only the operator can tell which site has the newer data."""
    identity, choose = link.tenant.identity, "run `plasma flaredb tenant promote` at the site whose values should win"
    if link.state.newer_destination and (other is None or link.state.newer_destination == other.identity):
        raise MetricsError(f"the tenant was restored from a backup, so the destination may be newer; {choose}")
    if other is None:
        return
    if other.identity == identity:
        raise MetricsError("the tenant is forwarded to itself")
    if not other.record.term.admits(link.site.term) or (not link.site.term.epoch and other.destination == identity):
        raise MetricsError(f"both sites act as the primary; {choose}")


async def _has_lost_data(destination: Destination, state: ForwardState) -> bool:
    if destination.site is not None:
        return state.sentinel is not None or state.destination not in (0, destination.site.identity)
    if destination.is_prometheus:
        return bool(state.destination) or (state.sentinel is not None and not await destination.has(state.sentinel))
    if state.destination or state.sentinel:
        raise RegionUnavailable(
            "the destination can no longer be read: check that it has the tenant, and that the token may read it"
        )
    return False
