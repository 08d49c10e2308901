"""``/v1/providers``: management of OpenID providers, and logins through them."""

from collections.abc import Callable
from typing import Any

import msgspec
from litestar import Controller, Response, delete, get, patch, post, put

from plasmacloud.base.patches import patch_type
from plasmacloud.base.problems import CONFLICT, FORBIDDEN, NOT_FOUND, STORE, UNAUTHENTICATED
from plasmacloud.client import Client
from plasmacloud.common.http_api.guard import GRANTS_ACCESS, OPEN, needs
from plasmacloud.common.http_api.problems import refusals
from plasmacloud.iam import plans
from plasmacloud.iam.api.problems import BUSY, PENDING, PROVIDER, TOO_FAST
from plasmacloud.iam.changes import change, read_now
from plasmacloud.iam.openid.logins import AuthorizationCode, AuthorizationPage, AuthorizationRequest, ProviderLogins
from plasmacloud.iam.openid.metadata import check_issuer
from plasmacloud.iam.openid.provider_client import DeviceAuthorization, ProviderClient
from plasmacloud.iam.sessions import Tokens
from plasmacloud.identity.directory import Directory
from plasmacloud.identity.records import PROVIDERS, Provider
from plasmacloud.identity.verifier import Caller

_CHANGES = refusals(UNAUTHENTICATED, FORBIDDEN, NOT_FOUND, CONFLICT, PROVIDER, STORE)
_LOGINS = refusals(UNAUTHENTICATED, NOT_FOUND, CONFLICT, PROVIDER, BUSY, STORE)
_READ, _CHANGE = needs("iam.read"), needs("iam.change")
_GRANT = _CHANGE | GRANTS_ACCESS
_SECRET = {"Cache-Control": "no-store"}


class NewProvider(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An OpenID provider's settings. A null ``client_secret`` keeps the stored one, and an empty one means none."""

    issuer: str
    client_id: str
    client_secret: str | None = None
    scope: str = "openid profile email"
    user_claim: str = "preferred_username"
    groups_claim: str = "groups"
    groups: dict[str, str] = {}
    make_users: bool = False
    login_s: float = 24 * 3600.0
    ca: str = ""

    def __repr__(self) -> str:
        return f"NewProvider({self.issuer})"


ProviderPatch: Any = patch_type(NewProvider)


class DeviceRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A poll for the result of a device login."""

    device_code: str

    def __repr__(self) -> str:
        return "DeviceRequest()"


class ProviderRoutes(Controller):
    """Routes for OpenID providers and their login flows."""

    path = "/v1/providers"
    tags = ["providers"]  # noqa: RUF012 - required by Litestar

    @get("/", summary="List providers", responses=refusals(UNAUTHENTICATED, FORBIDDEN, STORE), opt=_READ)
    async def list_providers(self, client: Client) -> list[Provider]:
        """Return all providers, sorted by name and without their secrets."""
        return [*(await read_now(client)).providers.values()]

    @post("/{name:str}", summary="Create a provider", responses=_CHANGES, opt=_GRANT)
    async def create_provider(self, name: str, data: NewProvider, client: Client, caller: Caller) -> Provider:
        """Create a provider, unless one of that name exists. It must serve valid discovery metadata."""

        def settings(directory: Directory) -> NewProvider:
            plans.require_new(directory.providers, "provider", name)
            return data

        return await _save(client, caller, name, settings)

    @patch("/{name:str}", summary="Change a provider", responses=_CHANGES, opt=_GRANT)
    async def patch_provider(self, name: str, data: ProviderPatch, client: Client, caller: Caller) -> Provider:
        """Change the given settings, and keep all others. The secret is not kept for another issuer or client."""

        def settings(directory: Directory) -> NewProvider:
            stored = {
                key: msgspec.convert(each, NewProvider, from_attributes=True)
                for key, each in directory.providers.items()
            }
            return plans.patch_record(stored, "provider", name, data)

        return await _save(client, caller, name, settings)

    @put("/{name:str}", status_code=200, summary="Create or replace a provider", responses=_CHANGES, opt=_GRANT)
    async def put_provider(self, name: str, data: NewProvider, client: Client, caller: Caller) -> Provider:
        """Create a provider, or replace all its settings. It must serve valid discovery metadata."""
        return await _save(client, caller, name, lambda _: data)

    @delete("/{name:str}", summary="Delete a provider", responses=_CHANGES, opt=_CHANGE)
    async def delete_provider(self, name: str, client: Client, caller: Caller) -> None:
        """Delete a provider. New logins through it fail, and existing sessions last until they expire."""
        await change(client, caller.name, f"delete provider {name}", lambda now: plans.delete_provider(now, name))

    @post("/{name:str}/authorization", status_code=200, summary="Start a browser login", responses=_LOGINS, opt=OPEN)
    async def authorize(self, name: str, data: AuthorizationRequest, logins: ProviderLogins) -> AuthorizationPage:
        """Return the authorization URL to open in a browser on the caller's machine."""
        return await logins.authorize(name, data)

    @post("/{name:str}/token", status_code=200, summary="Log in with a code", responses=_LOGINS, opt=OPEN)
    async def exchange_code(self, name: str, data: AuthorizationCode, logins: ProviderLogins) -> Response[Tokens]:
        """Exchange the single-use authorization code from the browser redirect for tokens."""
        return Response(await logins.exchange_code(name, data), headers=_SECRET)

    @post(
        "/{name:str}/device-authorization", status_code=200, summary="Begin device login", responses=_LOGINS, opt=OPEN
    )
    async def authorize_device(self, name: str, logins: ProviderLogins) -> Response[DeviceAuthorization]:
        """Start a device login (RFC 8628), in which the user enters a code on another machine."""
        return Response(await logins.authorize_device(name), headers=_SECRET)

    @post(
        "/{name:str}/device-token",
        status_code=200,
        summary="Poll a device login",
        responses=refusals(UNAUTHENTICATED, NOT_FOUND, CONFLICT, PROVIDER, STORE, BUSY, PENDING, TOO_FAST),
        opt=OPEN,
    )
    async def exchange_device_code(self, name: str, data: DeviceRequest, logins: ProviderLogins) -> Response[Tokens]:
        """Return the tokens, or `authorization-pending` until the user has logged in. Poll every ``interval`` s."""
        return Response(await logins.exchange_device_code(name, data.device_code), headers=_SECRET)


async def _save(client: Client, caller: Caller, name: str, settings: Callable[[Directory], NewProvider]) -> Provider:
    def provider_of(new: NewProvider) -> Provider:
        return msgspec.convert({"name": name, **msgspec.structs.asdict(new)}, Provider)

    def plan(directory: Directory) -> plans.Plan:
        new = settings(directory)
        if (new.issuer, new.ca) != (checked.issuer, checked.ca):
            raise plans.IamError(f"the issuer of provider {name} has changed meanwhile", hint="try again")
        return plans.put_provider(directory, provider_of(new), new.client_secret)

    checked = provider_of(settings(await read_now(client)))
    check_issuer(checked.issuer)
    await ProviderClient(checked).metadata()
    provider = (await change(client, caller.name, f"put provider {name}", plan))[PROVIDERS + name]
    assert isinstance(provider, Provider)
    return provider
