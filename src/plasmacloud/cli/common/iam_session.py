"""Options and the command decorator for commands that call the identity service."""

import asyncio
import functools
from collections.abc import Callable, Mapping
from operator import itemgetter
from typing import Any, Final

import click

from plasmacloud.base.errors import PlasmaError
from plasmacloud.cli.common import errors
from plasmacloud.cli.common.options import FILE, Command, option
from plasmacloud.cli.common.output import print_listing, print_result
from plasmacloud.cli.common.settings import FORMATS, Settings, root_settings
from plasmacloud.iam.client.errors import Refused
from plasmacloud.iam.client.session import ask, ask_as_user, credentials_path

DEFAULT_SERVER: Final = "http://127.0.0.1:7370"
SERVER_OPTION: Final = option(
    "--server", default=DEFAULT_SERVER, show_envvar=True, metavar="URL,…", help="Identity servers; any one is enough."
)
CA_OPTION: Final = option(
    "--ca", type=FILE, show_envvar=True, help="CA certificate used to verify the identity servers."
)


def split_servers(text: str) -> tuple[str, ...]:
    """Split the comma-separated value of ``--server``."""
    return tuple(part.strip() for part in text.split(",") if part.strip())


class IamClient:
    """An IAM API client that uses the stored login. ``output`` is the requested output format.

    Without a login, root on a machine of a closed cluster uses the machine's certificate from ``settings``.
    """

    def __init__(self, output: str, timeout_s: float, settings: Settings | None = None) -> None:
        self._settings = settings
        self.output = output
        self._timeout_s = timeout_s

    def report(self, text: str, result: object) -> None:
        """Print ``text`` for people, or ``result`` in the requested format."""
        print_result(result, self.output, text)

    def print_list(self, path: str, columns: Mapping[str, str | Callable[[Any], object]]) -> None:
        """Print the list at ``path``. Each heading maps to a field of the items, or to a function of an item."""
        cells = {heading: itemgetter(cell) if isinstance(cell, str) else cell for heading, cell in columns.items()}
        print_listing(self.call("GET", path), self.output, cells)

    def patch_or_create(self, path: str, patch: object, new: object | None) -> Any:
        """Change a resource. If it does not exist, create it with the settings ``new``, unless they are None."""
        try:
            return self.call("PATCH", path, patch)
        except Refused as refused:
            if refused.kind != "not-found" or new is None:
                raise
            try:
                return self.call("POST", path, new)
            except Refused as again:  # If it exists, the patch has named something else that does not.
                raise (refused if again.kind == "conflict" else again) from None

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Send a request and return the JSON response. Raises `PlasmaError`."""
        settings = self._settings
        if settings is None or settings.tls is None or not settings.tls.roster.closed or credentials_path().exists():
            return asyncio.run(ask_as_user(method, path, body, timeout_s=self._timeout_s))
        from plasmacloud.cluster.members import identity_servers

        if not (servers := settings.run(identity_servers)):
            hint = "add the table [identity] to a machine's server.toml, and run there: plasma server --reload"
            raise PlasmaError("no machine of the cluster runs an identity server", hint=hint)
        ca, cert, key = str(settings.tls.authority), settings.tls.certificate, settings.tls.key
        return asyncio.run(ask(servers, ca, method, path, body, cert=cert, key=key, timeout_s=self._timeout_s))


def iam_command(command: Command) -> Command:
    """Pass an `IamClient` to a command as its first argument, and add the ``-o`` option."""

    @functools.wraps(command)
    def with_client(*args: Any, output: str | None, **kwargs: Any) -> Any:
        root = root_settings()
        errors.use_json((output or root.output) == "json")
        return command(IamClient(output or root.output, root.timeout_s, root), *args, **kwargs)

    add_output = option(
        "-o", "--output", type=click.Choice(FORMATS), help="Output format.", allow_from_autoenv=False, default=None
    )
    return add_output(with_client)  # type: ignore[return-value]
