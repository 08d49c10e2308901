"""The routes for the other site are exempt from IAM, so each must check that site's secret itself."""

import asyncio
import hashlib
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from litestar.handlers import HTTPRouteHandler

from plasmacloud.base.problems import UNAUTHENTICATED, Problem
from plasmacloud.client import Client
from plasmacloud.control import silence
from plasmacloud.operations.api import site_peer_routes as routes
from plasmacloud.vmc.sites import pairing
from plasmacloud.vmc.sites.peer import SiteAddress
from plasmacloud.vmc.sites.records import SiteError
from support.store import ChainFire
from support.wait import DEADLINE_S

INVITATION, SECRET = "invitation", "secret"
ADDRESS = SiteAddress(urls=("https://site.invalid",), secret=INVITATION)
OFFER = pairing.PairingOffer(address=ADDRESS, accepted_hash=hashlib.sha256(SECRET.encode()).hexdigest())


@pytest.fixture(scope="module")
def endpoints(tmp_path_factory):
    with ChainFire(tmp_path_factory.mktemp("store")) as store:
        yield store.endpoints


@pytest.fixture
def invited(endpoints, monkeypatch):
    """Run a test against an unpaired site that has issued a token and replicates one VM."""
    monkeypatch.setattr(routes.operations, "read_report", AsyncMock())
    monkeypatch.setattr(routes, "linked_vms", lambda _: [(SimpleNamespace(uuid="u"), None)])
    monkeypatch.setattr(routes, "require_handshake", Mock())
    monkeypatch.setattr(routes, "Upgrade", lambda session, *_: session)

    async def run(test):
        async with Client(endpoints, timeout=DEADLINE_S) as client:
            await client.delete("/", prefix=True)
            await pairing.invite(client, ADDRESS)
            await test(client)

    return lambda test: asyncio.run(run(test))


def request(secret):
    return Mock(headers={"authorization": f"Bearer {secret}"} if secret else {})


def pair(client, secret):
    return routes.accept_site.fn(request(secret), OFFER, client)


def read_report(client, secret):
    return routes.report_to_site.fn(request(secret), client, Mock())


def open_disk(client, secret):
    return routes.send_to_site.fn(request(secret), "u", client, Mock())


async def assert_refused(call):
    with pytest.raises(Problem) as refusal:
        await call
    assert refusal.value.kind is UNAUTHENTICATED


def test_every_route_for_the_other_site_is_tested_here():
    assert {name for name, member in vars(routes).items() if isinstance(member, HTTPRouteHandler)} == {
        "accept_site",
        "report_to_site",
        "send_to_site",
    }


def test_a_wrong_used_revoked_or_expired_token_does_not_pair(invited, monkeypatch):
    async def test(client):
        await assert_refused(pair(client, "wrong"))
        await pair(client, INVITATION)
        await assert_refused(pair(client, INVITATION))
        await pairing.invite(client, ADDRESS)
        await pairing.unpair(client)
        await assert_refused(pair(client, INVITATION))
        monkeypatch.setattr(pairing, "_TOKEN_NS", -pairing._TOKEN_NS)
        await pairing.invite(client, ADDRESS)
        await assert_refused(pair(client, INVITATION))

    invited(test)


@pytest.mark.parametrize("route", [read_report, open_disk])
def test_a_route_admits_only_the_secret_of_the_paired_site(invited, route):
    async def test(client):
        await pair(client, INVITATION)
        assert await route(client, SECRET)
        for secret in ("", "wrong", INVITATION, OFFER.accepted_hash):
            await assert_refused(route(client, secret))
        await pairing.unpair(client)
        await assert_refused(route(client, SECRET))

    invited(test)


@pytest.mark.parametrize("route", [read_report, open_disk])
def test_a_restored_site_refuses_the_other_site(invited, route):
    async def test(client):
        await pair(client, INVITATION)
        await silence.silence(client)
        with pytest.raises(SiteError, match="restored from a backup"):
            await route(client, SECRET)

    invited(test)


def test_unpairing_ends_an_open_disk_connection(invited, monkeypatch):
    monkeypatch.setattr(routes, "_RECHECK_S", 0.01)
    monkeypatch.setattr(routes, "open_disk_channel", MagicMock())

    async def test(client):
        await pair(client, INVITATION)
        session, socket = await open_disk(client, SECRET), AsyncMock(receive=asyncio.Event().wait)
        await pairing.unpair(client)
        await asyncio.wait_for(session(socket), DEADLINE_S)
        assert b"not paired" in socket.send.call_args.args[0]

    invited(test)
