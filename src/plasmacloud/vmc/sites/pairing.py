"""Pairs two clusters, and checks the other site's token.

One site issues a token with its URLs, its CA and a secret that works once. The other presents that secret together
with its own address. Each then holds a new secret of the other, which keeps only the hash. These secrets are unknown
to IAM, so they open nothing but the report and the disks of replicated VMs.
"""

import base64
import hashlib
import hmac
import secrets
import time
from collections.abc import Callable
from typing import Final

import msgspec
from msgspec.structs import replace

from plasmacloud.base.errors import ConfigError
from plasmacloud.client import Client, Txn, delete, mod_revision, put
from plasmacloud.common.http_api.http_client import parse_url
from plasmacloud.control.record_rewrite import rewrite
from plasmacloud.vmc.model.network_names import stored
from plasmacloud.vmc.sites.names import inverse
from plasmacloud.vmc.sites.peer import WILDCARD_HOSTS, Peer, SiteAddress
from plasmacloud.vmc.sites.records import INVITATION, PEER, SETTINGS, SiteError, SiteSettings, decode

_TOKEN_PREFIX: Final = "plasma-site-"
_TOKEN_NS: Final = 3600 * 10**9
_ATTEMPTS: Final = 10


class PeerRecord(msgspec.Struct, frozen=True):
    address: SiteAddress
    accepted_hash: str


class _Invitation(msgspec.Struct, frozen=True):
    accepted_hash: str
    expires_ns: int


class PairingOffer(msgspec.Struct, frozen=True, kw_only=True):
    """The caller's address, the hash of the secret that it will present, and the maps for the site that is called."""

    address: SiteAddress
    accepted_hash: str
    networks: dict[str, str] = {}
    pools: dict[str, str] = {}


class WrongToken(SiteError):
    """The caller is not the other site."""


def new_address(urls: tuple[str, ...], ca: str, *, pinned: bool) -> SiteAddress:
    for url in urls:
        if parse_url(url).host in WILDCARD_HOSTS:
            raise ConfigError(f"the other site cannot reach this one at {url}", hint="name its address with --url")
    return SiteAddress(urls=urls, pinned=pinned, ca=ca, secret=secrets.token_urlsafe(32))


async def invite(client: Client, own: SiteAddress) -> str:
    """Return a token that pairs another cluster with this one within an hour. It replaces any earlier token."""
    await client.put(INVITATION, msgspec.json.encode(_Invitation(_hash(own.secret), time.time_ns() + _TOKEN_NS)))
    return _TOKEN_PREFIX + base64.urlsafe_b64encode(msgspec.json.encode(own)).decode()


async def pair(client: Client, token: str, own: SiteAddress, networks: dict[str, str], pools: dict[str, str]) -> None:
    """Pair with the site that has issued ``token``, in place of any earlier one. Raises `PlasmaError`."""
    try:
        encoded = base64.urlsafe_b64decode(token.strip().removeprefix(_TOKEN_PREFIX))
        address = msgspec.json.decode(encoded, type=SiteAddress)
    except (ValueError, msgspec.MsgspecError):
        raise ConfigError("the token is incomplete", hint="copy the whole output of `plasma site token`") from None
    check_networks(networks)
    issued = decode((await client.get(INVITATION)).first, _Invitation)
    if issued is not None and issued.accepted_hash == _hash(address.secret):
        raise SiteError("this cluster has issued the token", hint="run `plasma site pair` at the other site")
    lasting = replace(address, secret=secrets.token_urlsafe(32))
    offer = PairingOffer(
        address=own, accepted_hash=_hash(lasting.secret), networks=inverse(networks), pools=inverse(pools)
    )
    await Peer(address).request("POST", object, offer)
    await _store(client, PeerRecord(lasting, _hash(own.secret)), networks, pools, Txn())


async def accept(client: Client, secret: str, offer: PairingOffer) -> None:
    """Pair with a site that presents the secret of the last token. Raises `WrongToken`."""
    record = (await client.get(INVITATION)).first
    issued = decode(record, _Invitation)
    if not (record and issued and _matches(secret, issued.accepted_hash) and time.time_ns() < issued.expires_ns):
        raise WrongToken("the token is wrong, used or expired; create a new one with `plasma site token`")
    check_networks(offer.networks)
    Peer(offer.address)  # This validates the URLs.
    once = Txn().when(mod_revision(INVITATION) == record.mod_revision).then(delete(INVITATION))
    await _store(client, PeerRecord(offer.address, offer.accepted_hash), offer.networks, offer.pools, once)


async def check_peer(client: Client, secret: str) -> None:
    """Raise `WrongToken` unless this is the other site's secret."""
    peer = decode((await client.get(PEER)).first, PeerRecord)
    if peer is None or not _matches(secret, peer.accepted_hash):
        raise WrongToken("the sites are not paired")


async def unpair(client: Client) -> None:
    """Revoke the other site's token. The coordinator then detaches the primaries that may start here."""
    unpaired = Txn().then(delete(PEER), delete(INVITATION))
    await change_settings(client, lambda old: replace(old, paired=False, tags=(), projects=(), adopted_ns={}), unpaired)


async def change_settings(
    client: Client, change: Callable[[SiteSettings], SiteSettings], also: Txn | None = None
) -> SiteSettings:
    for _ in range(_ATTEMPTS):
        record = (await client.get(SETTINGS)).first
        settings = change(decode(record, SiteSettings) or SiteSettings())
        txn = (also or Txn()).when(mod_revision(SETTINGS) == (record.mod_revision if record else 0))
        if (await client.txn(txn.then(put(SETTINGS, rewrite(record, settings))))).succeeded:
            return settings
    raise SiteError("the settings of the site kept changing", hint="try again")


def check_networks(networks: dict[str, str]) -> None:
    for name in (*networks, *networks.values()):
        if str(stored(name)) == "none":
            raise ConfigError("the network none cannot be mapped")


async def _store(client: Client, peer: PeerRecord, networks: dict[str, str], pools: dict[str, str], txn: Txn) -> None:
    def paired(old: SiteSettings) -> SiteSettings:
        return replace(
            old, paired=True, shares_settings=True, networks=old.networks | networks, pools=old.pools | pools
        )

    await change_settings(client, paired, txn.then(put(PEER, msgspec.json.encode(peer))))


def _hash(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()


def _matches(secret: str, accepted_hash: str) -> bool:
    return hmac.compare_digest(_hash(secret).encode(), accepted_hash.encode())
