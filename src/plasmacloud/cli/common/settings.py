"""Connection and output settings shared by all commands that talk to a cluster.

A flag overrides its environment variable, which overrides the configuration file. The name is the same in all three:
``--data-dir`` of `plasma up` is ``PLASMA_UP_DATA_DIR`` and ``data-dir`` under ``[up]``. The shared flags may follow
either `plasma` or the subcommand.
"""

import functools
import os
from collections.abc import Callable, Mapping
from copy import copy
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click
from click.core import ParameterSource

from plasmacloud.base.errors import ConfigError, ExitCode, PlasmaError
from plasmacloud.base.units import parse_duration, parse_size
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.auditing import run_audited
from plasmacloud.cli.common.command_flags import read_config
from plasmacloud.cli.common.field_names import name_option_in
from plasmacloud.cli.common.options import FILE, Command, option, options
from plasmacloud.cli.common.param_type import ParamType

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client

DEFAULT_ENDPOINTS = "127.0.0.1:2379"
_CHECK_ENDPOINTS = "check that the store is running, and that --endpoints (or PLASMA_ENDPOINTS) is correct"
SUDO_HINT = "only root can use this machine's credentials: run the command with `sudo`, or log in with `plasma login`"
_TLS_FLAGS = ("cacert", "cert", "key")
_SHARED = ("endpoints", "timeout", "output", "no_color", "tls_cacert", "tls_cert", "tls_key", "as_user", "as_user_file")
FORMATS = ("table", "json", "yaml")

T = TypeVar("T")


class Settings:
    """The shared settings of one invocation. ``timeout_s`` applies to each request."""

    def __init__(
        self,
        *,
        endpoints: str,
        timeout_s: float,
        output: str,
        tls: "TlsFiles | None" = None,
        user: str | None = None,
        password_file: Path | None = None,
    ) -> None:
        self.unreachable_hint = _CHECK_ENDPOINTS
        """The hint if no endpoint can be reached. It depends on where the endpoints came from."""
        self.own_cluster = False
        """Whether no endpoints were given, and those of this machine's cluster are used."""
        self.endpoints = endpoints
        self.tls = tls
        self.user = user
        self.password_file = password_file
        self.timeout_s = timeout_s
        self.output = output
        self.endpoints_given = True
        self.machine_url = ""
        """This machine's scheme and address, without a port, if ``own_cluster`` is true."""
        self.api = ""
        self.api_token_file: Path | None = None
        self.project = ""
        self._logins: dict[tuple[str | None, Path | None], tuple[str, str] | None] = {}

    def with_changes(self, flags: Mapping[str, Any]) -> "Settings":
        """Return these settings overridden by the flags that follow the subcommand."""
        endpoints, user, password_file = flags["endpoints"], flags["as_user"], flags["as_user_file"]
        if flags["no_color"]:
            errors.use_color(False)
        elsewhere = self.own_cluster and endpoints is not None
        if password_file is not None:
            user = (user or self.user or "").partition(":")[0]
        changed = self.with_endpoints(endpoints)
        changed.timeout_s = self.timeout_s if flags["timeout"] is None else flags["timeout"]
        changed.output = flags["output"] or self.output
        errors.use_json(changed.output == "json")
        changed.tls = _tls_files(flags, "tls_", None if elsewhere else self.tls)
        changed.own_cluster = self.own_cluster and not elsewhere
        changed.user, changed.password_file = user or self.user, password_file or self.password_file
        if password_file is None and _are_different_users(user, self.user):
            changed.password_file = None
        if endpoints:
            changed.unreachable_hint, changed.endpoints_given, changed.api = _CHECK_ENDPOINTS, True, ""
        return changed

    def with_endpoints(self, endpoints: str | None) -> "Settings":
        """Return a copy with other endpoints, if any are given."""
        changed = copy(self)
        changed.endpoints = endpoints or self.endpoints
        return changed

    @property
    def endpoint_list(self) -> tuple[str, ...]:
        return tuple(text.strip() for text in self.endpoints.split(",") if text.strip())

    def client_maker(self, *, service: bool = False) -> "Callable[[], Client]":
        """Return a client factory to call on an event loop. Prompts for the password now if needed.

        With ``service``, the client does not use the user's login, because a service outlives the session that started
        it. Raises `ConfigError`.
        """
        from plasmacloud.base.files.machine_roster import serve_as
        from plasmacloud.base.tls import ClientTls
        from plasmacloud.cli.common.password_input import read_user
        from plasmacloud.client import Client

        tls = None if self.tls is None else ClientTls(self.tls)
        source = self.user, self.password_file
        if service or source not in self._logins:  # A command may connect twice, but a pipe has the password only once.
            self._logins[source] = read_user(*source)
        user = self._logins[source]
        token = None if service else _own_token()
        if service:
            serve_as(None if self.tls is None else self.tls.certificate)
        return lambda: Client(self.endpoint_list, timeout=self.timeout_s, tls=tls, user=user, token=token)

    def run(self, work: "Callable[[Client], Awaitable[T]]", *, service: bool = False) -> T:
        """Run ``work`` on a new event loop with a client from `client_maker`, and return its result."""
        import asyncio

        make_client = self.client_maker(service=service)

        async def main() -> T:
            async with make_client() as client:
                return await work(client)

        return asyncio.run(main())


def _own_token() -> "Callable[[float], Awaitable[str]]":
    """Return a provider of the `plasma login` token. Each repeated call renews it, since the last was rejected."""
    last = ""

    async def get(timeout_s: float) -> str:
        nonlocal last
        from plasmacloud.iam.client.errors import NotLoggedIn
        from plasmacloud.iam.client.session import good_credentials

        try:
            last = (await good_credentials(timeout_s, refused=last)).access_token
        except NotLoggedIn:
            return ""
        return last

    return get


class Duration(ParamType[float]):
    """A duration with a unit, converted to seconds. Zero is rejected unless it is allowed."""

    name = "duration"

    def __init__(self, *, allow_zero: bool = False) -> None:
        self._allows_zero = allow_zero

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, float):
            return value
        try:
            seconds = parse_duration(str(value))
        except ConfigError as error:
            self.fail(f"{error}: {error.hint}", param, ctx)
        if seconds == 0 and not self._allows_zero:
            self.fail(f"{value!r} must be greater than zero", param, ctx)
        return seconds


duration_option = functools.partial(option, type=Duration(), metavar="TIME")


class Size(ParamType[int]):
    """A size with a unit, converted to bytes. ``0`` needs no unit."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        if isinstance(value, int):
            return value
        if str(value).strip() == "0":
            return 0
        try:
            return parse_size(str(value))
        except ConfigError as error:
            self.fail(f"{error}: {error.hint}", param, ctx)


_root_option = functools.partial(option, show_envvar=True)
root_options = options(
    _root_option("--endpoints", metavar="HOST:PORT,…", default=DEFAULT_ENDPOINTS, help="Store members to connect to."),
    _root_option(
        "--api",
        metavar="URL,…",
        help="API servers to connect to.  [default: those that `plasma login` has found, unless --endpoints is given]",
    ),
    _root_option("--api-token-file", type=FILE, metavar="FILE", help="An API token to use instead of a login."),
    _root_option("--project", metavar="NAME", help="The project of VMs, images and networks."),
    _root_option(
        "--timeout", type=Duration(), metavar="TIME", default="5s", help="Timeout for each request, including retries."
    ),
    _root_option("-o", "--output", type=click.Choice(FORMATS), default="table", help="Output format."),
    _root_option("--cacert", type=FILE, metavar="FILE", help="TLS: CA certificate (ca.crt) used to verify servers."),
    _root_option("--cert", type=FILE, metavar="FILE", help="TLS: this client's certificate."),
    _root_option("--key", type=FILE, metavar="FILE", help="TLS: the key of --cert."),
    _root_option(
        "--user",
        metavar="NAME[:PASSWORD]",
        help="User name, if the cluster has authentication. Other local users can see a password given here: "
        "prefer --password-file, PLASMA_PASSWORD or the prompt.",
    ),
    _root_option("--password-file", type=FILE, metavar="FILE", help="File with the password of --user."),
    _root_option("--no-color", is_flag=True, help="Plain text; also when NO_COLOR is set."),
    _root_option(
        "--config",
        type=FILE,
        is_eager=True,
        expose_value=False,
        callback=read_config,
        help="TOML file with settings; keys have the same names as flags.",
    ),
)


def make_settings(*, endpoints: str, timeout: float, output: str, no_color: bool, **flags: Any) -> Settings:
    """Build the settings from the root command's options."""
    errors.use_color(not (no_color or os.environ.get("NO_COLOR")))
    errors.use_json(output == "json")
    tls, user, password_file = _tls_files(flags, "", None), flags.get("user"), flags.get("password_file")
    ctx = click.get_current_context(silent=True)
    if user and ctx is not None and ctx.get_parameter_source("password_file") is ParameterSource.COMMANDLINE:
        user = user.partition(":")[0]  # only the flag overrides a password in --user, not the variable
    elif ctx is not None and _are_different_users(user, _owner_of_password_file(ctx)):
        password_file = None
    settings = Settings(
        endpoints=endpoints, timeout_s=timeout, output=output, tls=tls, user=user, password_file=password_file
    )
    settings.api, settings.project = flags.get("api") or "", flags.get("project") or ""
    settings.api_token_file = flags.get("api_token_file")
    return settings


def _owner_of_password_file(ctx: click.Context) -> str | None:
    """Return the user who is named where the password file is set: in the environment or the configuration file."""
    configured: str | None = (ctx.default_map or {}).get("user")
    if ctx.get_parameter_source("password_file") is ParameterSource.ENVIRONMENT:
        return os.environ.get("PLASMA_USER") or configured
    return configured


def _are_different_users(first: str | None, second: str | None) -> bool:
    return bool(first and second and first.partition(":")[0] != second.partition(":")[0])


def _tls_files(flags: Mapping[str, Any], prefix: str, before: "TlsFiles | None") -> "TlsFiles | None":
    """Override the TLS files in ``before`` with those that are given."""
    cacert, cert, key = (flags.get(prefix + name) for name in _TLS_FLAGS)
    if not (cacert or cert or key):
        return before
    from plasmacloud.base.tls import TlsFiles

    old = before or TlsFiles()
    return TlsFiles(cert or old.certificate, key or old.key, cacert or old.authority)


def root_settings() -> Settings:
    """Return the settings of the current invocation, without the flags that follow the subcommand."""
    root = click.get_current_context().find_object(Settings)
    assert root is not None, "the root command creates the settings"
    return root


def cluster_command(command: Command, *, own_timeout: bool = False) -> Command:
    """Pass ``settings`` to a command as its first argument, and let it accept the shared options.

    With ``own_timeout``, the shared ``--timeout`` is omitted because the command defines its own.
    """

    @functools.wraps(command)
    def with_settings(*args: Any, **kwargs: Any) -> Any:
        settings = root_settings().with_changes({name: kwargs.pop(name, None) for name in _SHARED})
        try:
            return run_audited(settings, click.get_current_context(), lambda: command(settings, *args, **kwargs))
        except PlasmaError as error:
            name_option_in(error)
            if _is_unreachable(error):
                from plasmacloud.cli.common.cloud.choice import machine_only_hint

                error.hint = ("" if "api" in kwargs else machine_only_hint(settings)) or settings.unreachable_hint
            elif isinstance(error, ConfigError) and settings.own_cluster and settings.tls and settings.tls.key:
                error.hint = SUDO_HINT if os.geteuid() and not os.access(settings.tls.key, os.R_OK) else error.hint
            raise

    shared: dict[str, Any] = {"allow_from_autoenv": False, "default": None}
    timeout_option = duration_option("--timeout", help="Request timeout.", **shared)
    add_options = options(
        option("--endpoints", metavar="HOST:PORT,…", help="Store members to connect to.", **shared),
        *(() if own_timeout else (timeout_option,)),
        option("-o", "--output", type=click.Choice(FORMATS), help="Output format.", **shared),
        option("--no-color", is_flag=True, allow_from_autoenv=False, hidden=True),
        *(option(f"--{name}", f"tls_{name}", type=FILE, hidden=True, **shared) for name in _TLS_FLAGS),
        option("--user", "as_user", metavar="NAME[:PASSWORD]", help="User to authenticate as.", **shared),
        option("--password-file", "as_user_file", type=FILE, hidden=True, **shared),
    )
    return add_options(with_settings)  # type: ignore[return-value]


def _is_unreachable(error: PlasmaError) -> bool:
    """Return whether the store client reached no endpoint: the only `Unavailable` with both attempts and a hint."""
    if error.exit_code != ExitCode.UNAVAILABLE:
        return False
    from plasmacloud.client.errors import Unavailable

    return isinstance(error, Unavailable) and bool(error.attempts and error.hint)
