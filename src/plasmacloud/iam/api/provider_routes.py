"""``/v1/providers``: OpenID providers, and logins there."""

import msgspec
from litestar import Controller, Response, delete, get, post, put

from plasmacloud.client import Client
from plasmacloud.common.authorization.guard import OPEN, needs
from plasmacloud.common.authorization.records import Provider
from plasmacloud.common.authorization.verifier import Caller
from plasmacloud.common.http_api.problems import CONFLICT, FORBIDDEN, NOT_FOUND, STORE, UNAUTHENTICATED, refusals
from plasmacloud.iam import plans
from plasmacloud.iam.api.problems import PENDING, PROVIDER, TOO_FAST
from plasmacloud.iam.changes import change, read_now
from plasmacloud.iam.openid.logins import AuthorizationCode, AuthorizationPage, AuthorizationRequest, ProviderLogins
from plasmacloud.iam.openid.metadata import check_issuer
from plasmacloud.iam.openid.provider_client import DeviceAuthorization, ProviderClient
from plasmacloud.iam.sessions import Tokens

_CHANGES = refusals(UNAUTHENTICATED, FORBIDDEN, NOT_FOUND, CONFLICT, PROVIDER, STORE)
_LOGINS = refusals(UNAUTHENTICATED, NOT_FOUND, CONFLICT, PROVIDER, STORE)
_READ, _CHANGE = needs("iam.read"), needs("iam.change")
_SECRET = {"Cache-Control": "no-store"}


class NewProvider(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """As the record. ``client_secret`` null: the one that there is; empty: the provider asks for none."""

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


class DeviceRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Of a login that has begun."""

    device_code: str

    def __repr__(self) -> str:
        return "DeviceRequest()"


class ProviderRoutes(Controller):
    """Where users log in who have no password here."""

    path = "/v1/providers"
    tags = ["providers"]  # noqa: RUF012 - the framework's way

    @get("/", summary="All providers", responses=refusals(UNAUTHENTICATED, FORBIDDEN, STORE), opt=_READ)
    async def list_providers(self, client: Client) -> list[Provider]:
        """By name, without their secrets."""
        return [*(await read_now(client)).providers.values()]

    @put("/{name:str}", status_code=200, summary="Make a provider, or change it", responses=_CHANGES, opt=_CHANGE)
    async def put_provider(self, name: str, data: NewProvider, client: Client, caller: Caller) -> Provider:
        """It is asked what it is, and refused if it does not say."""
        fields = {key: value for key, value in msgspec.structs.asdict(data).items() if key != "client_secret"}
        provider = Provider(name=name, **fields)
        check_issuer(provider.issuer)
        await ProviderClient(provider).metadata()
        what = f"put provider {name}"
        await change(client, caller.name, what, lambda now: plans.put_provider(now, provider, data.client_secret))
        return provider

    @delete("/{name:str}", summary="Delete a provider", responses=_CHANGES, opt=_CHANGE)
    async def delete_provider(self, name: str, client: Client, caller: Caller) -> None:
        """Nobody logs in there any more; logins go on until they are over."""
        await change(client, caller.name, f"delete provider {name}", lambda now: plans.delete_provider(now, name))

    @post("/{name:str}/authorization", status_code=200, summary="Where to log in", responses=_LOGINS, opt=OPEN)
    async def authorize(self, name: str, data: AuthorizationRequest, logins: ProviderLogins) -> AuthorizationPage:
        """For a browser on the machine where the caller listens."""
        return await logins.authorize(name, data)

    @post("/{name:str}/token", status_code=200, summary="Log in with a code", responses=_LOGINS, opt=OPEN)
    async def exchange_code(self, name: str, data: AuthorizationCode, logins: ProviderLogins) -> Response[Tokens]:
        """Which the browser has brought back. It is good once."""
        return Response(await logins.exchange_code(name, data), headers=_SECRET)

    @post("/{name:str}/device-authorization", status_code=200, summary="Log in elsewhere", responses=_LOGINS, opt=OPEN)
    async def authorize_device(self, name: str, logins: ProviderLogins) -> Response[DeviceAuthorization]:
        """For machines without a browser (RFC 8628): the user enters a code on another one."""
        return Response(await logins.authorize_device(name), headers=_SECRET)

    @post(
        "/{name:str}/device-token",
        status_code=200,
        summary="Whether he has logged in elsewhere",
        responses=refusals(UNAUTHENTICATED, NOT_FOUND, CONFLICT, PROVIDER, STORE, PENDING, TOO_FAST),
        opt=OPEN,
    )
    async def exchange_device_code(self, name: str, data: DeviceRequest, logins: ProviderLogins) -> Response[Tokens]:
        """`authorization-pending` until he has: ask again after ``interval`` seconds."""
        return Response(await logins.exchange_device_code(name, data.device_code), headers=_SECRET)
