"""`plasma kv lease`: grant, revoke, keep-alive, list, show."""

import math
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import emit, hex_id, plain, printable, table
from plasmacloud.cli.common.settings import Duration, Settings, cluster_command
from plasmacloud.cli.kv.formatting import emit_one_of_many, parse_lease

if TYPE_CHECKING:
    from plasmacloud.client import Client

_RENEWALS_PER_TTL = 3


@click.group(
    cls=LazyGroup,
    epilog=examples(
        "plasma kv lease grant 60s                    # prints the lease's ID",
        "plasma kv put alive/me here --lease 7a1b",
        "plasma kv lease keep-alive 7a1b              # until Ctrl-C; 60 seconds later the key is gone",
    ),
)
def lease() -> None:
    """Make leases: keys that are deleted unless somebody renews them.

    A key that is put under a lease is deleted when the lease ends: when nobody has renewed it for its time to live, or
    when it is revoked. IDs are hexadecimal.
    """


@lease.command(epilog=examples("plasma kv lease grant 60s", "plasma kv lease grant 5m --id 7a1b -o json"))
@click.argument("ttl", type=Duration())
@click.option("--id", "lease_id", metavar="ID", default="0", help="The ID to give it; else the store chooses one.")
@cluster_command
def grant(settings: Settings, ttl: float, lease_id: str) -> None:
    """Make a lease that ends after TTL, such as 60s, unless it is renewed.

    Prints its ID.
    """
    wanted = parse_lease(lease_id)
    granted = settings.run(lambda client: client.lease_grant(math.ceil(ttl), wanted))
    if settings.output != "table":
        emit({"id": hex_id(granted.id), "ttl_s": granted.ttl_s}, settings.output)
        return
    click.echo(hex_id(granted.id))
    if granted.ttl_s != ttl:
        errors.say(f"it lasts {granted.ttl_s} s")


@lease.command(epilog=examples("plasma kv lease revoke 7a1b"))
@click.argument("lease_id", metavar="ID")
@cluster_command
def revoke(settings: Settings, lease_id: str) -> None:
    """End a lease now, and delete its keys."""
    number = parse_lease(lease_id)
    header = settings.run(lambda client: client.lease_revoke(number))
    if settings.output != "table":
        emit({"id": hex_id(number), "revision": header.revision}, settings.output)
    else:
        click.echo(f"revoked {hex_id(number)}")


@lease.command(
    "keep-alive", epilog=examples("plasma kv lease keep-alive 7a1b", "plasma kv lease keep-alive 7a1b --once")
)
@click.argument("lease_id", metavar="ID")
@click.option("--once", is_flag=True, help="Renew it, and leave it.")
@cluster_command
def keep_alive(settings: Settings, lease_id: str, once: bool) -> None:
    """Renew a lease again and again, until Ctrl-C; then it runs out by itself.

    Ends with an error when the lease is over.
    """
    import asyncio

    number = parse_lease(lease_id)

    async def renew(client: "Client") -> None:
        from plasmacloud.client import Unavailable

        ttl_s = 0
        while True:
            try:
                ttl_s = (await client.lease_keep_alive(number)).ttl_s
            except Unavailable as error:
                if not ttl_s:
                    raise
                errors.say(f"not renewed: {error}")  # it may still be there when the store is
                await asyncio.sleep(1)
                continue
            if settings.output != "table":
                emit_one_of_many({"id": hex_id(number), "ttl_s": ttl_s}, settings.output)
            else:
                click.echo(f"renewed {hex_id(number)} for {ttl_s} s")
            if once:
                return
            await asyncio.sleep(ttl_s / _RENEWALS_PER_TTL)

    settings.run(renew)


@lease.command("list", epilog=examples("plasma kv lease list", "plasma kv lease list -o json"))
@cluster_command
def list_(settings: Settings) -> None:
    """All leases, and how long they last."""

    async def look(client: "Client") -> list[dict[str, Any]]:
        from plasmacloud.client import LeaseNotFound

        found = []
        for number in await client.leases():
            try:
                left = await client.lease_time_to_live(number)
            except LeaseNotFound:  # it has ended meanwhile
                continue
            found.append({"id": hex_id(number), "ttl_s": left.ttl_s, "granted_ttl_s": left.granted_ttl_s})
        return found

    found = settings.run(look)
    if settings.output != "table":
        emit({"leases": found}, settings.output)
    elif found:
        table(["ID", "TTL", "GRANTED"], [[f["id"], f"{f['ttl_s']}s", f"{f['granted_ttl_s']}s"] for f in found])
    else:
        errors.say("no leases")


@lease.command(epilog=examples("plasma kv lease show 7a1b"))
@click.argument("lease_id", metavar="ID")
@cluster_command
def show(settings: Settings, lease_id: str) -> None:
    """How long a lease lasts if nobody renews it, and the keys that end with it."""
    number = parse_lease(lease_id)
    left = settings.run(lambda client: client.lease_time_to_live(number, keys=True))
    if settings.output != "table":
        emit(
            {
                "id": hex_id(number),
                "ttl_s": left.ttl_s,
                "granted_ttl_s": left.granted_ttl_s,
                "keys": [plain(key) for key in left.keys],
            },
            settings.output,
        )
        return
    click.echo(f"lease {hex_id(number)} ends in {left.ttl_s} s; granted for {left.granted_ttl_s} s")
    for key in left.keys:
        click.echo(printable(key))
