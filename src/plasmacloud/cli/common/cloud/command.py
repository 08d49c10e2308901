"""The decorators of the commands that work both through the API and with direct access to the store."""

import contextlib
import functools
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.options import Command
from plasmacloud.cli.common.settings import Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.cli.common.cloud.api_connection import ApiConnection
    from plasmacloud.cli.common.cloud.api_target import ApiTarget
    from plasmacloud.cli.common.cloud.interface import Cloud
    from plasmacloud.cli.common.cloud.store_session import StoreSession
    from plasmacloud.cli.common.cloud.transport import Transport
    from plasmacloud.client import Client

T = TypeVar("T")
_LONGEST_S: Final = 30 * 86400.0
_SESSION: Final = f"{__name__}.session"
THROUGH_API: Final = "works_through_api"
"""The attribute that marks the function of such a command."""


class CloudSettings:
    """The settings of one invocation. ``project`` is empty unless the user has chosen one."""

    def __init__(self, settings: Settings, project: str | None = None) -> None:
        self._settings = settings
        self._given_project = project or settings.project
        self.output = settings.output

    @functools.cached_property
    def _api(self) -> "ApiTarget | None":
        from plasmacloud.cli.common.cloud.choice import choose_api

        return choose_api(self._settings)

    @functools.cached_property
    def project(self) -> str:
        from plasmacloud.identity.projects import check_project

        project = self._given_project or (self._api.project if self._api is not None else "")
        return "" if project in ("", "*") else check_project(project)

    def in_project(self, project: str | None) -> "CloudSettings":
        """Return these settings with the project that the command's own ``--project`` has selected."""
        return CloudSettings(self._settings, project)

    @property
    def store(self) -> Settings | None:
        """The settings for direct access to the store, or None if the command uses an API server."""
        return self._settings if self._api is None else None

    def api_servers(self) -> "ApiTarget":
        """Return the API servers for work that only they can do. On a cluster machine, that is its own server."""
        from plasmacloud.cli.common.cloud.choice import own_api

        if (target := self._api or own_api(self._settings)) is None:
            raise ConfigError("this command works only through the API", hint="run `plasma login` or pass --api")
        return target

    def qualify(self, name: str, *, beside: str = "") -> str:
        """Return the full name of an object that the user has named. A copy defaults to the project of ``beside``."""
        from plasmacloud.identity.projects import project_of, qualify

        return qualify(name, self.project or project_of(beside))

    def selects(self, full_name: str) -> bool:
        """Return whether a list should show an object. Without a project, it shows all that the user may see."""
        from plasmacloud.identity.projects import project_of

        return self.project in ("", project_of(full_name))

    def share_reads(self) -> None:
        """Let the rest of this command, and its repetitions, load the cluster from the store only once.

        Call it in a command that changes VMs. One that reads only once is quicker without a mirror.
        """
        context = click.get_current_context()
        if self._api is None and _SESSION not in context.meta:
            from plasmacloud.cli.common.cloud.store_session import StoreSession

            session = context.meta[_SESSION] = StoreSession(self._settings)
            context.call_on_close(session.close)

    def _run_on_store(self, work: "Callable[[Client], Awaitable[T]]") -> T:
        context = click.get_current_context(silent=True)
        runner: Settings | StoreSession = (context.meta if context else {}).get(_SESSION, self._settings)
        return runner.run(work)

    def run(self, work: "Callable[[Cloud], Awaitable[T]]") -> T:
        """Run ``work`` on an event loop, and return its result."""
        if self._api is None:
            from plasmacloud.cli.common.cloud.direct import DirectCloud

            return self._run_on_store(lambda client: work(DirectCloud(client, self._settings.tls)))
        from plasmacloud.cli.common.cloud.remote import RemoteCloud

        return run_remotely(self._api, lambda api: work(RemoteCloud(api)))

    def call(
        self, method: str, path: str, kind: type[T], body: object = None, *, on_server: bool = False, **options: Any
    ) -> T:
        """Send one request, as `Transport.call` does.

        With ``on_server``, a cluster machine tries its API server first, where the work outlives the command.
        """
        from plasmacloud.cli.common.cloud.choice import own_api
        from plasmacloud.cli.common.cloud.direct import LocalTransport
        from plasmacloud.client.errors import Unavailable

        def connect(endpoints: Sequence[str]) -> "Client":
            return self._settings.with_endpoints(",".join(endpoints)).client_maker()()

        def send(api: "Transport") -> Awaitable[T]:
            return api.call(method, path, kind, body, connect=connect, **options)

        if self._api is not None:
            return run_remotely(self._api, send)
        if on_server:
            if (own := own_api(self._settings)) is None:
                hint = "run `plasma login` or pass --api; or use `plasma backup` with a destination"
                raise ConfigError("this command works only through the API", hint=hint)
            with contextlib.suppress(Unavailable):  # The request was not executed.
                return run_remotely(own, send)
        return self._run_on_store(lambda client: send(LocalTransport(client, self._settings.tls)))

    def follow(
        self, path: str, body: object, say: Callable[[str], None] = errors.say, token_file: Path | None = None
    ) -> Any:
        """Send a long request, which Ctrl-C cancels, and print its progress. See `Follower` for the arguments."""
        from plasmacloud.operations.api.follower import Follower

        return self.call(
            "POST", path, object, body, follower=Follower(say, click.echo, token_file), within_s=_LONGEST_S
        )


def run_remotely(target: "ApiTarget", work: "Callable[[ApiConnection], Awaitable[T]]") -> T:
    import asyncio

    from plasmacloud.cli.common.cloud.api_connection import open_api

    async def main() -> T:
        async with open_api(target) as api:
            return await work(api)

    return asyncio.run(main())


def cloud_command(command: Command) -> Command:
    """Pass `CloudSettings` to a command as its first argument, and let it accept the shared options."""

    @functools.wraps(command)
    def with_cloud(settings: Settings, *args: Any, api: str | None, **kwargs: Any) -> Any:
        settings.api = api or settings.api
        return command(CloudSettings(settings), *args, **kwargs)

    setattr(with_cloud, THROUGH_API, True)
    option = click.option("--api", metavar="URL,…", help="API servers to connect to.", allow_from_autoenv=False)
    return option(cluster_command(with_cloud))  # type: ignore[return-value]


def project_command(*names: str) -> Callable[[Command], Command]:
    """Like `cloud_command`, but add ``--project``, and turn the arguments ``names`` into full names."""

    def decorate(command: Command) -> Command:
        @functools.wraps(command)
        def with_full_names(settings: CloudSettings, *args: Any, project: str | None, **kwargs: Any) -> Any:
            settings = settings.in_project(project)
            return command(settings, *args, **kwargs | {name: settings.qualify(kwargs[name]) for name in names})

        option = click.option("--project", metavar="NAME", help="The project to work in.", allow_from_autoenv=False)
        return option(cloud_command(with_full_names))  # type: ignore[return-value]

    return decorate
