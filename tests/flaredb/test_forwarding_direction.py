"""A tenant sends its samples to another site only if that site cannot have newer ones."""

import contextlib
from types import SimpleNamespace
from unittest import mock

import msgspec
import pytest
from msgspec.structs import replace

from plasmacloud.control.silence import SILENT
from plasmacloud.flaredb.errors import MetricsError, RegionUnavailable
from plasmacloud.flaredb.labels import SLOTS
from plasmacloud.flaredb.records import FORWARDING, REMOTES, SITES, TENANTS, Region, RemoteAccount, Tenant
from plasmacloud.flaredb.sites.destination import Destination
from plasmacloud.flaredb.sites.roles import Role, SiteInfo, SiteRecord, Term
from plasmacloud.flaredb.sites.state import ForwardState, read_link
from plasmacloud.flaredb.sites.tenant_forwarder import TenantForwarder
from plasmacloud.flaredb.sites.transfer import Transfer
from support.memory_store import MemoryClient, asynchronous

OURS, THEIRS = 1, 2
TENANT = Tenant(name="a", regions=(Region(id=1, first=0, end=SLOTS, members=(OURS,), founders=(OURS,)),))
PLAIN = SiteInfo(identity=THEIRS, record=SiteRecord())


@pytest.fixture
def site(monkeypatch):
    """A forwarder's surroundings. ``transfers`` lists the states from which it has sent samples."""

    async def identify(destination):
        destination.site = site.other

    async def transfer(_self, _tenant, state, _delivery):
        site.transfers.append(state)
        return state, True

    site = SimpleNamespace(client=MemoryClient(), refresh=mock.AsyncMock(return_value=True), other=PLAIN, transfers=[])
    monkeypatch.setattr(Destination, "identify", identify)
    monkeypatch.setattr(Transfer, "step", transfer)
    return site


async def forward(site, term=PLAIN.record.term, **state):
    await site.client.put(TENANTS + "a", msgspec.json.encode(TENANT))
    await site.client.put(REMOTES + "a", msgspec.json.encode(RemoteAccount("http://127.0.0.1:1", "a")))
    link = await read_link(site.client, "a")
    saved = ForwardState(account_revision=link.account_revision, term=term, source=OURS, positions={1: 7})
    await site.client.txn(link.update(site=SiteRecord(term=term), state=replace(saved, **state)))
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback((forwarder := TenantForwarder(site, "a")).close)
        await forwarder.catch_up()


@pytest.mark.parametrize(
    ("other", "own", "error"),
    [
        (PLAIN, {"source": 3, "destination": THEIRS}, "may be newer"),
        (None, {"newer_destination": THEIRS}, "may be newer"),
        (replace(PLAIN, identity=OURS), {}, "to itself"),
        (replace(PLAIN, destination=OURS), {}, "both sites"),
        (replace(PLAIN, record=SiteRecord(term=Term(5, THEIRS))), {"term": Term(5, OURS)}, "both sites"),
    ],
)
@asynchronous
async def test_nothing_is_sent_while_the_direction_is_unclear(site, other, own, error):
    site.other = other
    with pytest.raises(MetricsError, match=error):
        await forward(site, **own)
    assert not site.transfers


@asynchronous
async def test_a_superseded_isolated_or_restored_site_sends_nothing(site):
    site.other = replace(PLAIN, record=SiteRecord(term=Term(5, THEIRS)))
    await forward(site)
    assert (await read_link(site.client, "a")).role is Role.FENCED
    site.other, site.refresh.return_value = PLAIN, False
    with pytest.raises(RegionUnavailable):
        await forward(site)
    await site.client.put(SILENT)
    with pytest.raises(MetricsError, match="restored from a backup"):
        await forward(site)
    assert not site.transfers


@asynchronous
async def test_a_replaced_destination_receives_everything_again(site):
    for state in ({"destination": THEIRS}, {"destination": 3}, {"account_revision": 1}):
        await forward(site, **state)
    assert [state.positions for state in site.transfers] == [{1: 7}, {}, {}]


@asynchronous
async def test_progress_that_predates_a_promotion_or_another_destination_is_not_saved(site):
    await forward(site)
    for prefix in (SITES, REMOTES, FORWARDING):
        link = await read_link(site.client, "a")
        await site.client.put(prefix + "a", link.stored[prefix + "a"].value)
        assert not (await site.client.txn(link.update(state=link.state))).succeeded


@asynchronous
async def test_a_superseded_tenant_refuses_clients_but_its_restored_successor_can_be_filled(site):
    site.other = replace(PLAIN, record=SiteRecord(term=Term(5, THEIRS)))
    for known in (Term(), Term(5, THEIRS)):  # An earlier release may have learned of the promotion.
        await forward(site, known)
        record = (await read_link(site.client, "a")).site
        assert (record.accepts_clients(OURS), record.accepts_clients(3)) == (False, True)
