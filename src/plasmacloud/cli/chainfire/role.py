"""`plasma chainfire role`: add, delete, grant, revoke, list, show."""

from typing import TYPE_CHECKING, Any

import click

from plasmacloud.cli.chainfire.lockout import FORCE, check_removal
from plasmacloud.cli.chainfire.user import done
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import emit, plain, print_listing, print_result, printable, table
from plasmacloud.cli.common.settings import Settings, cluster_command
from plasmacloud.cli.kv.formatting import check_range, range_options

if TYPE_CHECKING:
    from plasmacloud.client import Client, Permission

_TO_THE_END = b"\0"


@click.group(
    cls=LazyGroup,
    epilog=examples(
        "plasma chainfire role add jobs --user root",
        "plasma chainfire role grant jobs readwrite /jobs/ --prefix --user root",
        "plasma chainfire role grant jobs read /config --user root",
        "plasma chainfire role show jobs --user root",
    ),
)
def role() -> None:
    """Manage roles and their permissions.

    A role grants read or write access to keys and key ranges. A user can have any number of roles (`plasma chainfire
    user grant`).
    """


@role.command(epilog=examples("plasma chainfire role add jobs"))
@click.argument("name")
@cluster_command
def add(settings: Settings, name: str) -> None:
    """Create a role without permissions."""
    done(settings, lambda client: client.auth.role_add(name), f"role {name} added", role=name)


@role.command(epilog=examples("plasma chainfire role delete jobs"))
@click.argument("name")
@FORCE
@cluster_command
def delete(settings: Settings, name: str, force: bool) -> None:
    """Delete a role and revoke it from all users."""

    async def work(client: "Client") -> None:
        if not force:
            await check_removal(client, lambda _machine, held, _keys: held == name)
        await client.auth.role_delete(name)

    done(settings, work, f"role {name} deleted", role=name)


@role.command(
    epilog=examples(
        "plasma chainfire role grant jobs readwrite /jobs/ --prefix",
        "plasma chainfire role grant jobs read /config                 # this key alone",
        "plasma chainfire role grant backup read '' --prefix           # all keys",
    )
)
@click.argument("name")
@click.argument("access", type=click.Choice(["read", "write", "readwrite"]))
@range_options
@cluster_command
def grant(settings: Settings, name: str, access: str, key: bytes, **where: Any) -> None:
    """Grant a role access to KEY, or to the range from KEY up to but not including RANGE_END.

    Replaces any permission of the role on exactly the same range.
    """
    from plasmacloud.client import Access

    check_range(where, may_be_empty=True)
    text = f"role {name} permits: {access} {printable(key) or 'all keys'}"
    settings.run(lambda client: client.auth.role_grant_permission(name, Access(access), key, **where))
    print_result({"role": name, "access": access, "key": plain(key)}, settings.output, text)


@role.command(epilog=examples("plasma chainfire role revoke jobs /jobs/ --prefix"))
@click.argument("name")
@range_options
@FORCE
@cluster_command
def revoke(settings: Settings, name: str, key: bytes, force: bool, **where: Any) -> None:
    """Revoke a role's permission on exactly this key or range. Takes effect with the next request."""
    check_range(where, may_be_empty=True)
    text = f"permission on this range revoked from role {name}"

    async def work(client: "Client") -> None:
        from plasmacloud.base.keys import key_range

        if not force:
            await check_removal(client, lambda _machine, held, keys: (held, keys) == (name, key_range(key, **where)))
        await client.auth.role_revoke_permission(name, key, **where)

    done(settings, work, text, role=name)


@role.command("list", epilog=examples("plasma chainfire role list"))
@cluster_command
def list_roles(settings: Settings) -> None:
    """List the roles."""
    print_listing(settings.run(lambda client: client.auth.role_list()), settings.output, {"ROLE": str})


@role.command(epilog=examples("plasma chainfire role show jobs", "plasma chainfire role show jobs -o json"))
@click.argument("name")
@cluster_command
def show(settings: Settings, name: str) -> None:
    """Show a role's permissions."""
    found = settings.run(lambda client: client.auth.role_get(name))
    if settings.output != "table":
        emit([_fields(one) for one in found], settings.output)
    else:
        table(["ACCESS", "KEYS"], [[one.access.value, _keys(one)] for one in found])


def _fields(permission: "Permission") -> dict[str, Any]:
    return {
        "access": permission.access.value,
        "key": plain(permission.key),
        "range_end": plain(permission.range_end),
    }


def _keys(permission: "Permission") -> str:
    from plasmacloud.base.keys import prefix_end

    key, end = permission.key, permission.range_end
    if not end:
        return printable(key)
    if end == _TO_THE_END:
        return "all" if key == _TO_THE_END else f"{printable(key)} and all later keys"
    if end == prefix_end(key):
        return f"{printable(key)}…"
    return f"{printable(key)} up to {printable(end)}"
