"""Refuses changes to the store's users and roles that would lock an installed cluster's machines out."""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.base.keys import prefix_end
from plasmacloud.base.store_keys import CONTROL_PLANE, OBJECT_STORE
from plasmacloud.cli.common.options import option

if TYPE_CHECKING:
    from plasmacloud.client import Client
    from plasmacloud.client.auth import Permission

FORCE = option("--force", is_flag=True, help="Continue even if the cluster's machines lose access to the store.")
_NEEDED_RANGES = tuple((it.encode(), prefix_end(it.encode())) for it in (CONTROL_PLANE, OBJECT_STORE))

Removes = Callable[[str, str, tuple[bytes, bytes] | None], bool]
"""Tells whether a change takes a key range from a user's role. The range is None for the role root."""


class Lockout(PlasmaError):
    """A change would stop the cluster's own services. Nothing has changed."""

    exit_code = ExitCode.NOT_EXECUTED


async def check_enabling(client: "Client") -> None:
    """Raise `Lockout` if enabling authentication would leave a machine without access."""
    from plasmacloud.client import RequestRefused

    try:
        if not (await client.auth.status()).enabled:
            _refuse(await _locked_out(client, lambda *_: False))
    except RequestRefused:
        return  # Authentication is already enabled.


async def check_removal(client: "Client", removes: Removes) -> None:
    """Raise `Lockout` if a machine that has access now would lose it."""
    if (await client.auth.status()).enabled:
        _refuse(await _locked_out(client, removes) - await _locked_out(client, lambda *_: False))


def _refuse(machines: set[str]) -> None:
    if machines:
        raise Lockout(
            f"this would lock the services of these machines out of the store: {', '.join(sorted(machines))}",
            hint="each machine needs a user of its name with the role root: see `plasma chainfire user add --help`",
        )


async def _locked_out(client: "Client", removes: Removes) -> set[str]:
    from plasmacloud.cluster.records import MACHINES

    machines = {kv.key.decode().removeprefix(MACHINES) for kv in await client.get(MACHINES, prefix=True)}
    for machine in machines.intersection(await client.auth.user_list()):
        roles = await client.auth.user_get(machine)
        permissions = [
            permission
            for role in roles
            if role != "root"
            for permission in await client.auth.role_get(role)
            if not removes(machine, role, (permission.key, permission.range_end))
        ]
        if ("root" in roles and not removes(machine, "root", None)) or _suffice(permissions):
            machines.remove(machine)
    return machines


def _suffice(permissions: "Iterable[Permission]") -> bool:
    from plasmacloud.client.auth import Access

    writable = [it for it in permissions if it.access is Access.READWRITE]
    return all(
        any(it.key <= start and (it.range_end == b"\0" or it.range_end >= end) for it in writable)
        for start, end in _NEEDED_RANGES
    )
