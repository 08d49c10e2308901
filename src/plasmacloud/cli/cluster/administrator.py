"""The first administrator, whom `plasma cluster init` and `plasma cluster close` create."""

from pathlib import Path
from typing import TYPE_CHECKING

from plasmacloud.cli.common.options import FILE, option, options

if TYPE_CHECKING:
    from plasmacloud.client import Client


administrator_options = options(
    option(
        "--admin",
        default="admin",
        metavar="NAME",
        help="Name of the first administrator, who is created unless the cluster has one.",
    ),
    option(
        "--admin-password-file",
        type=FILE,
        metavar="FILE",
        help="File with that user's password; - for standard input.  [default: generate one and print it once]",
    ),
)


class FirstAdministrator:
    """The validated options. Raises `PlasmaError` for an unusable name or password, before anything has changed."""

    def __init__(self, name: str, password_file: Path | None) -> None:
        from plasmacloud.cli.common.user_options import new_password
        from plasmacloud.iam.password_strength import check_new_password
        from plasmacloud.identity.records import check_name

        check_name(name, "user")
        self.name = name
        self._password = None if password_file is None else new_password(name, password_file)
        if self._password is not None:
            check_new_password(self._password, name)

    async def create(self, client: "Client") -> list[str]:
        """Create the administrator unless there is one, and return the lines that tell the user about it."""
        from plasmacloud.iam import server
        from plasmacloud.iam.changes import read_now

        if self._password is None:
            password = await server.ensure_administrator(client, self.name)
            shown = f"The administrator is {self.name}, with the password {password} (shown only this once)."
            return [] if password is None else [shown]
        if (await read_now(client)).administrators():
            return []
        await server.initialize(client, self.name, self._password, again=False)
        return [f"The administrator is {self.name}."]
