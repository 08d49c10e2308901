"""The HTTP client and shared options of `plasma ha`, for talking to election servers."""

import asyncio
import functools
import ssl
from collections.abc import Callable, Coroutine, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import click

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.options import FILE, Command, option, options
from plasmacloud.cli.common.settings import FORMATS, duration_option
from plasmacloud.iam.client.errors import NotLoggedIn, Refused, Unanswered

if TYPE_CHECKING:
    from plasmacloud.common.http_api.http_client import Url


DEFAULT_SERVER = "http://127.0.0.1:8997"

T = TypeVar("T")


class HaSettings(NamedTuple):
    """The values of `ha_options`. ``timeout`` is in seconds, and applies to each request."""

    output: str
    timeout: float
    server: tuple[str, ...] = ()
    token_file: Path | None = None
    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None

    def overridden(self, flags: Mapping[str, Any]) -> "HaSettings":
        """Return these settings overridden by the flags that were given."""
        return self._replace(**{name: value for name, value in flags.items() if value})

    def run(self, work: Callable[["HaClient"], Coroutine[Any, Any, T]]) -> T:
        """Run ``work`` with a client on a new event loop, and return its result. Raises `ConfigError`."""
        return asyncio.run(work(HaClient(self)))


class HaClient:
    """A client for election servers. If a server requires authentication, it uses the `plasma login` token."""

    def __init__(self, settings: HaSettings) -> None:
        from plasmacloud.common.http_api.http_client import client_tls, parse_url
        from plasmacloud.common.http_api.token_file import read_token

        texts = [part.strip() for text in settings.server for part in text.split(",") if part.strip()]
        self.urls = [parse_url(text.rstrip("/"), what="--server") for text in texts or [DEFAULT_SERVER]]
        self._timeout_s = settings.timeout
        self._headers = {"authorization": f"Bearer {read_token(settings.token_file)}"} if settings.token_file else {}
        self._logs_in = not (settings.token_file or settings.cert)
        self._logging_in = asyncio.Lock()
        self._tls: ssl.SSLContext | None = None
        if any(url.secure for url in self.urls):
            self._tls = client_tls(ca=settings.ca, cert=settings.cert, key=settings.key)

    async def call(
        self,
        url: "Url",
        method: str,
        path: str,
        body: Mapping[str, Any] | None = None,
        *,
        headers: Mapping[str, str] | None = None,
        timeout_s: float | None = None,
    ) -> Any:
        """Send a request and return the JSON response. Raises `Refused` or `Unanswered`."""
        import json

        data = None if body is None else json.dumps(body).encode()
        send = functools.partial(self._send, url, method, path, data, headers or {}, timeout_s or self._timeout_s)
        sent = self._headers
        try:
            return await send()
        except Refused as refused:
            if refused.kind != "unauthenticated" or not await self._log_in(sent):
                raise
        return await send()

    async def _log_in(self, refused: Mapping[str, str]) -> bool:
        """Get a token from the stored login, and return whether it differs from the rejected one."""
        from plasmacloud.iam.client.session import good_credentials

        if not self._logs_in:
            return False
        async with self._logging_in:  # several servers may have refused at once
            if self._headers == refused:
                before = refused.get("authorization", "").removeprefix("Bearer ")
                try:
                    own = await good_credentials(self._timeout_s, refused=before)
                except NotLoggedIn:
                    return False
                self._headers = {"authorization": f"Bearer {own.access_token}"}
            return self._headers != refused

    async def _send(
        self, url: "Url", method: str, path: str, data: bytes | None, headers: Mapping[str, str], timeout_s: float
    ) -> Any:
        from plasmacloud.common.http_api.http_client import fetch, parse_url
        from plasmacloud.common.http_api.http_session import HttpFailed

        target, headers = parse_url(url.text + path), {**self._headers, **headers}
        try:
            answer = await fetch(method, target, body=data, headers=headers, timeout_s=timeout_s, tls=self._tls)
            said = answer.json()
        except HttpFailed as error:
            unknown = method != "GET" and error.sent
            hint = "it may have been executed; check `plasma ha status`" if unknown else error.hint
            raise Unanswered(str(error), unknown=unknown, hint=hint) from None
        if answer.status >= 400:
            raise Refused(url.netloc, answer.status, said if isinstance(said, dict) else {})
        return said

    async def ask_all(self, path: str) -> list[tuple["Url", Any]]:
        """Send a GET to every server, and return each JSON response or error in ``--server`` order."""

        async def ask(url: "Url") -> Any:
            try:
                return await self.call(url, "GET", path)
            except PlasmaError as error:
                return error

        answers = await asyncio.gather(*map(ask, self.urls))
        return list(zip(self.urls, answers, strict=True))

    async def call_any(self, method: str, path: str, body: Mapping[str, Any] | None = None, **more: Any) -> Any:
        """Return the first response, or raise the last error. A change that may have arrived is not resent."""
        for url in self.urls[:-1]:
            try:
                return await self.call(url, method, path, body, **more)
            except PlasmaError as error:
                if method != "GET" and error.exit_code is not ExitCode.UNAVAILABLE:
                    raise
        return await self.call(self.urls[-1], method, path, body, **more)


def ha_options(*, root: bool) -> Callable[[Command], Command]:
    """Add the shared options. With ``root``, they also read environment variables, as on `plasma ha` itself."""
    kind: dict[str, Any] = {"show_envvar": True} if root else {"allow_from_autoenv": False}
    return options(
        option(
            "--server",
            multiple=True,
            metavar="URL",
            help=f"Election server to ask; may be repeated. [default: {DEFAULT_SERVER}]",
            **kind,
        ),
        option("--token-file", type=FILE, help="File with the bearer token.", **kind),
        option("--ca", type=FILE, help="CA certificate used to verify the servers.", **kind),
        option("--cert", type=FILE, help="Client certificate (PEM).", **kind),
        option("--key", type=FILE, help="Key of --cert.", **kind),
        duration_option("--timeout", help="Request timeout.", **kind),
        option("-o", "--output", type=click.Choice(FORMATS), help="Output format.", **kind),
    )


def ha_command(command: Command) -> Command:
    """Pass `HaSettings` to a command as its first argument, and let it accept the shared options."""

    @functools.wraps(command)
    def with_settings(*args: Any, no_color: bool, **kwargs: Any) -> Any:
        if no_color:
            errors.use_color(False)
        shared = click.get_current_context().find_object(HaSettings)
        assert shared is not None, "the group creates the settings"
        settings = shared.overridden({name: kwargs.pop(name) for name in HaSettings._fields})
        errors.use_json(settings.output == "json")
        return command(settings, *args, **kwargs)

    wrapped: Any = ha_options(root=False)(with_settings)
    return option("--no-color", is_flag=True, allow_from_autoenv=False, hidden=True)(wrapped)  # type: ignore[no-any-return]
