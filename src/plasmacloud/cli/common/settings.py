"""Connection and output settings shared by all commands that talk to a cluster.

A flag overrides its environment variable, which overrides the configuration file. The name is the same in all three:
``--data-dir`` of `plasma up` is ``PLASMA_UP_DATA_DIR`` and ``data-dir`` under ``[up]``. The shared flags may follow
either `plasma` or the subcommand.
"""

import functools
import os
from collections.abc import Callable
from copy import copy
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click
from click.core import ParameterSource

from plasmacloud.base.command_names import ALIASES, SYNONYMS
from plasmacloud.base.errors import ConfigError, ExitCode, PlasmaError
from plasmacloud.base.files.text_file import decode_text
from plasmacloud.base.units import parse_duration, parse_size
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.auditing import auditing
from plasmacloud.cli.common.command_flags import flags_of
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.param_type import ParamType

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from plasmacloud.base.tls import TlsFiles
    from plasmacloud.client import Client

DEFAULT_ENDPOINTS = "127.0.0.1:2379"
_CHECK_ENDPOINTS = "check that the store is running, and that --endpoints (or PLASMA_ENDPOINTS) is correct"
_FILE = click.Path(dir_okay=False, path_type=Path)
_NO_SETTINGS = frozenset({"config", "help", "version"})  # flags that make no sense in a configuration file
FORMATS = ("table", "json", "yaml")

T = TypeVar("T")
Command = TypeVar("Command", bound=Callable[..., Any])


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
        own_cluster: bool = False,
        unreachable_hint: str = _CHECK_ENDPOINTS,
    ) -> None:
        """``own_cluster`` is true if no endpoints were given and those of this machine's cluster are used.

        ``unreachable_hint`` is shown when no endpoint can be reached, and depends on where the endpoints came from.
        """
        self.unreachable_hint = unreachable_hint
        self.own_cluster = own_cluster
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

    def with_changes(
        self,
        *,
        endpoints: str | None,
        timeout: float | None,
        output: str | None,
        no_color: bool,
        cacert: Path | None = None,
        cert: Path | None = None,
        key: Path | None = None,
        user: str | None = None,
        password_file: Path | None = None,
    ) -> "Settings":
        """Return these settings overridden by the flags that follow the subcommand."""
        if no_color:
            errors.use_color(False)
        errors.use_json((output or self.output) == "json")
        elsewhere = self.own_cluster and endpoints is not None
        if password_file is not None:
            user = (user or self.user or "").partition(":")[0]
        changed = self.with_endpoints(endpoints)
        changed.timeout_s = self.timeout_s if timeout is None else timeout
        changed.output = output or self.output
        changed.tls = _tls_files(cacert, cert, key, None if elsewhere else self.tls)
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
    """A duration with a unit, converted to seconds. Zero is rejected."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, float):
            return value
        try:
            seconds = parse_duration(str(value))
        except ConfigError as error:
            self.fail(f"{error}: {error.hint}", param, ctx)
        if seconds <= 0:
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


def root_options(command: Command) -> Command:
    options = (
        click.option(
            "--endpoints",
            metavar="HOST:PORT,…",
            default=DEFAULT_ENDPOINTS,
            show_default=True,
            show_envvar=True,
            help="Store members to connect to.",
        ),
        click.option(
            "--api",
            metavar="URL,…",
            show_envvar=True,
            help="API servers for the VM, image, network, host, task and status commands.  [default: those that "
            "`plasma login` has found, unless --endpoints is given]",
        ),
        click.option(
            "--api-token-file",
            type=_FILE,
            metavar="FILE",
            show_envvar=True,
            help="An API token to use instead of a login.",
        ),
        click.option("--project", metavar="NAME", show_envvar=True, help="The project of VMs, images and networks."),
        click.option(
            "--timeout",
            type=Duration(),
            metavar="TIME",
            default="5s",
            show_default=True,
            show_envvar=True,
            help="Timeout for each request, including retries.",
        ),
        click.option(
            "-o",
            "--output",
            type=click.Choice(FORMATS),
            default="table",
            show_default=True,
            show_envvar=True,
            help="Output format.",
        ),
        *(
            click.option(f"--{name}", type=_FILE, metavar="FILE", show_envvar=True, help=text)
            for name, text in (
                ("cacert", "TLS: CA certificate (ca.crt) used to verify servers."),
                ("cert", "TLS: this client's certificate."),
                ("key", "TLS: the key of --cert."),
            )
        ),
        click.option(
            "--user",
            metavar="NAME[:PASSWORD]",
            show_envvar=True,
            help="User name, if the cluster has authentication. Other local users can see a password given here: "
            "prefer --password-file, PLASMA_PASSWORD or the prompt.",
        ),
        click.option(
            "--password-file", type=_FILE, metavar="FILE", show_envvar=True, help="File with the password of --user."
        ),
        click.option("--no-color", is_flag=True, show_envvar=True, help="Plain text; also when NO_COLOR is set."),
        click.option(
            "--config",
            type=click.Path(dir_okay=False, path_type=Path),
            is_eager=True,
            expose_value=False,
            show_envvar=True,
            callback=_read_config,
            help="TOML file with settings; keys have the same names as flags.",
        ),
    )
    for each in reversed(options):
        command = each(command)
    return command


def print_version(ctx: click.Context, _param: click.Parameter, asked: bool) -> None:
    if asked and not ctx.resilient_parsing:
        from plasmacloud import __version__

        click.echo(f"plasma {__version__}")
        ctx.exit()


def make_settings(
    *,
    endpoints: str,
    timeout: float,
    output: str,
    no_color: bool,
    cacert: Path | None = None,
    cert: Path | None = None,
    key: Path | None = None,
    user: str | None = None,
    password_file: Path | None = None,
    api: str | None = None,
    api_token_file: Path | None = None,
    project: str | None = None,
) -> Settings:
    """Build the settings from the root command's options."""
    errors.use_color(not (no_color or os.environ.get("NO_COLOR")))
    errors.use_json(output == "json")
    tls = _tls_files(cacert, cert, key, None)
    ctx = click.get_current_context(silent=True)
    if user and ctx is not None and ctx.get_parameter_source("password_file") is ParameterSource.COMMANDLINE:
        user = user.partition(":")[0]  # only the flag overrides a password in --user, not the variable
    elif ctx is not None and _are_different_users(user, _owner_of_password_file(ctx)):
        password_file = None
    settings = Settings(
        endpoints=endpoints, timeout_s=timeout, output=output, tls=tls, user=user, password_file=password_file
    )
    settings.api, settings.api_token_file, settings.project = api or "", api_token_file, project or ""
    return settings


def _owner_of_password_file(ctx: click.Context) -> str | None:
    """Return the user who is named where the password file is set: in the environment or the configuration file."""
    configured: str | None = (ctx.default_map or {}).get("user")
    if ctx.get_parameter_source("password_file") is ParameterSource.ENVIRONMENT:
        return os.environ.get("PLASMA_USER") or configured
    return configured


def _are_different_users(first: str | None, second: str | None) -> bool:
    return bool(first and second and first.partition(":")[0] != second.partition(":")[0])


def _tls_files(
    cacert: Path | None, cert: Path | None, key: Path | None, before: "TlsFiles | None"
) -> "TlsFiles | None":
    """Override the TLS files in ``before`` with those that are given."""
    if not (cacert or cert or key):
        return before
    from plasmacloud.base.tls import TlsFiles

    old = before or TlsFiles()
    return TlsFiles(cert or old.certificate, key or old.key, cacert or old.authority)


def cluster_command(command: Command, *, own_timeout: bool = False) -> Command:
    """Pass ``settings`` to a command as its first argument, and let it accept the shared options.

    With ``own_timeout``, the shared ``--timeout`` is omitted because the command defines its own.
    """

    @functools.wraps(command)
    def with_settings(
        *args: Any,
        endpoints: str | None,
        output: str | None,
        no_color: bool,
        timeout: float | None = None,
        tls_cacert: Path | None,
        tls_cert: Path | None,
        tls_key: Path | None,
        as_user: str | None,
        as_user_file: Path | None,
        **kwargs: Any,
    ) -> Any:
        root = click.get_current_context().find_object(Settings)
        assert root is not None, "the root command creates the settings"
        settings = root.with_changes(
            endpoints=endpoints,
            timeout=timeout,
            output=output,
            no_color=no_color,
            cacert=tls_cacert,
            cert=tls_cert,
            key=tls_key,
            user=as_user,
            password_file=as_user_file,
        )
        try:
            with auditing(settings, click.get_current_context()):
                return command(settings, *args, **kwargs)
        except PlasmaError as error:
            if _is_unreachable(error):
                from plasmacloud.cli.common.cloud.choice import machine_only_hint

                error.hint = ("" if "api" in kwargs else machine_only_hint(settings)) or settings.unreachable_hint
            raise

    shared: dict[str, Any] = {"allow_from_autoenv": False, "default": None}
    timeout_option = click.option("--timeout", type=Duration(), metavar="TIME", help="Request timeout.", **shared)
    options = (
        click.option("--endpoints", metavar="HOST:PORT,…", help="Store members to connect to.", **shared),
        *(() if own_timeout else (timeout_option,)),
        click.option("-o", "--output", type=click.Choice(FORMATS), help="Output format.", **shared),
        click.option("--no-color", is_flag=True, allow_from_autoenv=False, hidden=True),
        *(
            click.option(f"--{name}", f"tls_{name}", type=_FILE, hidden=True, **shared)
            for name in ("cacert", "cert", "key")
        ),
        click.option("--user", "as_user", metavar="NAME[:PASSWORD]", help="User to authenticate as.", **shared),
        click.option("--password-file", "as_user_file", type=_FILE, hidden=True, **shared),
    )
    wrapped: Any = with_settings
    for each in reversed(options):
        wrapped = each(wrapped)
    return wrapped  # type: ignore[no-any-return]


def _is_unreachable(error: PlasmaError) -> bool:
    """Return whether the store client reached no endpoint: the only `Unavailable` with both attempts and a hint."""
    if error.exit_code != ExitCode.UNAVAILABLE:
        return False
    from plasmacloud.client.errors import Unavailable

    return isinstance(error, Unavailable) and bool(error.attempts and error.hint)


def _read_config(ctx: click.Context, _param: click.Parameter, path: Path | None) -> None:
    """Load the configuration file into click's defaults. Raises `ConfigError` if it is unreadable or invalid."""
    if path is None or ctx.resilient_parsing:
        return
    import tomllib

    try:
        values = tomllib.loads(decode_text(path.read_bytes()))
    except OSError as error:
        raise ConfigError(f"configuration file {path}: {error.strerror}") from error
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"configuration file {path}: {error}") from error
    assert isinstance(ctx.command, click.Group)
    ctx.default_map = _defaults(ctx.command, values, ctx, f"configuration file {path}", ())


def _defaults(
    command: click.Command, values: dict[str, Any], ctx: click.Context, file: str, section: tuple[str, ...]
) -> dict[str, Any]:
    """Map configuration keys to parameter names, rejecting unknown ones. Imports only the commands in the file."""
    flags = flags_of(command)
    place = f"{file}, [{'.'.join(section)}]" if section else file
    defaults: dict[str, Any] = {}
    for key, value in values.items():
        if isinstance(value, dict):
            child = command.get_command(ctx, key) if isinstance(command, click.Group) else None
            if child is None:
                raise ConfigError(f"{place}: unknown command {key!r}")
            defaults[key] = _defaults(child, value, ctx, file, (*section, key))
        elif key not in flags or key in _NO_SETTINGS:
            known = ", ".join(sorted(set(flags) - _NO_SETTINGS))
            raise ConfigError(f"{place}: unknown flag --{key}", hint=f"known flags: {known}" if known else None)
        else:
            option = flags[key]
            assert option.name is not None
            many = isinstance(value, list) and not option.multiple
            if many and len(value) != 1 and isinstance(option.type, click.Path):
                raise ConfigError(f"{place}: {key} takes a single path, not a list")
            defaults[option.name] = ",".join(map(str, value)) if many else value
    for former, current in ALIASES.get(" ".join(section), {}).items():
        if former in defaults and former not in SYNONYMS:
            defaults[current] = defaults[former] | defaults.get(current, {})
    return defaults
