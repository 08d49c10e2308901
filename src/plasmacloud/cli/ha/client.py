"""The HTTP client and shared options of `plasma ha`, for talking to election servers."""

import asyncio
import functools
import ssl
from collections.abc import Callable, Coroutine, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from plasmacloud.base.errors import PlasmaError
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.settings import FORMATS, Duration, Settings
from plasmacloud.iam.client.errors import NotLoggedIn, Refused, Unanswered

if TYPE_CHECKING:
    from plasmacloud.common.http_api.http_client import Url

__all__ = ["HaClient", "HaSettings", "Refused", "ha_command", "ha_options", "make_ha_settings"]

DEFAULT_SERVER = "http://127.0.0.1:8997"
FILE = click.Path(dir_okay=False, path_type=Path)

T = TypeVar("T")
Command = TypeVar("Command", bound=Callable[..., Any])


class HaSettings:
    """The shared settings of `plasma ha`. ``timeout_s`` applies to each request."""

    def __init__(
        self,
        *,
        servers: tuple[str, ...],
        token_file: Path | None,
        ca: Path | None,
        cert: Path | None,
        key: Path | None,
        output: str,
        timeout_s: float,
    ) -> None:
        self.servers = servers
        self.token_file = token_file
        self.ca = ca
        self.cert = cert
        self.key = key
        self.output = output
        self.timeout_s = timeout_s

    def overridden(self, said: Mapping[str, Any]) -> "HaSettings":
        """Return these settings overridden by the flags that follow the subcommand."""
        return HaSettings(
            servers=said["server"] or self.servers,
            token_file=said["token_file"] or self.token_file,
            ca=said["ca"] or self.ca,
            cert=said["cert"] or self.cert,
            key=said["key"] or self.key,
            output=said["output"] or self.output,
            timeout_s=self.timeout_s if said["timeout"] is None else said["timeout"],
        )

    def client(self) -> "HaClient":
        """Create a client for the election servers. Raises `ConfigError`."""
        return HaClient(self)

    def run(self, work: Callable[["HaClient"], Coroutine[Any, Any, T]]) -> T:
        """Run ``work`` with a client on a new event loop, and return its result."""
        client = self.client()
        return asyncio.run(work(client))


class HaClient:
    """A client for election servers. If a server requires authentication, it uses the `plasma login` token."""

    def __init__(self, settings: HaSettings) -> None:
        from plasmacloud.common.http_api.http_client import client_tls, parse_url

        texts = [part.strip() for text in settings.servers for part in text.split(",") if part.strip()]
        self.urls = [parse_url(text.rstrip("/"), what="--server") for text in texts or [DEFAULT_SERVER]]
        self._timeout_s = settings.timeout_s
        self._headers = {"authorization": f"Bearer {_token(settings.token_file)}"} if settings.token_file else {}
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
        sent = self._headers
        try:
            return await self._call(url, method, path, body, headers, timeout_s)
        except Refused as refused:
            if refused.kind != "unauthenticated" or not await self._log_in(sent):
                raise
        return await self._call(url, method, path, body, headers, timeout_s)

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

    async def _call(
        self,
        url: "Url",
        method: str,
        path: str,
        body: Mapping[str, Any] | None,
        headers: Mapping[str, str] | None,
        timeout_s: float | None,
    ) -> Any:
        import json

        from plasmacloud.common.http_api.http_client import HttpFailed, fetch, parse_url

        target = parse_url(url.text + path)
        data = None if body is None else json.dumps(body).encode()
        try:
            answer = await fetch(
                method,
                target,
                body=data,
                headers={**self._headers, **(headers or {})},
                timeout_s=timeout_s or self._timeout_s,
                tls=self._tls,
            )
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

    async def ask_any(self, path: str, *, timeout_s: float | None = None) -> Any:
        """Return the first successful response to a GET. Raises the last error if all servers fail."""
        problem: PlasmaError | None = None
        for url in self.urls:
            try:
                return await self.call(url, "GET", path, timeout_s=timeout_s)
            except PlasmaError as error:
                problem = error
        assert problem is not None, "the server list is never empty"
        raise problem


def _token(path: Path) -> str:
    from plasmacloud.common.http_api.token_file import read_token

    return read_token(path)


def ha_options(*, root: bool) -> Callable[[Command], Command]:
    """Add the shared options. With ``root``, they also read environment variables, as on `plasma ha` itself."""
    kind: dict[str, Any] = {"show_envvar": True} if root else {"allow_from_autoenv": False}
    options = (
        click.option(
            "--server",
            multiple=True,
            metavar="URL",
            help=f"Election server to ask; may be repeated. [default: {DEFAULT_SERVER}]",
            **kind,
        ),
        click.option("--token-file", type=FILE, help="File with the bearer token.", **kind),
        click.option("--ca", type=FILE, help="CA certificate used to verify the servers.", **kind),
        click.option("--cert", type=FILE, help="Client certificate (PEM).", **kind),
        click.option("--key", type=FILE, help="Key of --cert.", **kind),
        click.option("--timeout", type=Duration(), metavar="TIME", help="Request timeout.", **kind),
        click.option("-o", "--output", type=click.Choice(FORMATS), help="Output format.", **kind),
    )

    def decorate(command: Command) -> Command:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


def ha_command(command: Command) -> Command:
    """Pass `HaSettings` to a command as its first argument, and let it accept the shared options."""

    @functools.wraps(command)
    def with_settings(*args: Any, no_color: bool, **kwargs: Any) -> Any:
        if no_color:
            errors.use_color(False)
        shared = click.get_current_context().find_object(HaSettings)
        assert shared is not None, "the group creates the settings"
        names = ("server", "token_file", "ca", "cert", "key", "timeout", "output")
        settings = shared.overridden({name: kwargs.pop(name) for name in names})
        errors.use_json(settings.output == "json")
        return command(settings, *args, **kwargs)

    wrapped: Any = ha_options(root=False)(with_settings)
    return click.option("--no-color", is_flag=True, allow_from_autoenv=False, hidden=True)(wrapped)  # type: ignore[no-any-return]


def make_ha_settings(root: Settings, said: Mapping[str, Any]) -> HaSettings:
    """Build the settings from the options of `plasma` and `plasma ha`."""
    return HaSettings(
        servers=said["server"],
        token_file=said["token_file"],
        ca=said["ca"],
        cert=said["cert"],
        key=said["key"],
        output=said["output"] or root.output,
        timeout_s=root.timeout_s if said["timeout"] is None else said["timeout"],
    )
