"""`plasma kv lease`: grant, revoke, keep-alive, list, show."""

import math
from typing import TYPE_CHECKING, Any

import click

from plasmacloud.cli.common import errors
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import emit, emit_event, hex_id, plain, print_result, printable, table
from plasmacloud.cli.common.settings import Duration, Settings, cluster_command
from plasmacloud.cli.kv.formatting import parse_lease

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
    """Manage leases, which delete their keys when they expire.

    A key attached to a lease is deleted when the lease is revoked or has not been renewed for its time to live (TTL).
    Lease IDs are hexadecimal.
    """


@lease.command(epilog=examples("plasma kv lease grant 60s", "plasma kv lease grant 5m --id 7a1b -o json"))
@click.argument("ttl", type=Duration())
@click.option("--id", "lease_id", metavar="ID", default="0", help="Lease ID to use; by default the store chooses one.")
@cluster_command
def grant(settings: Settings, ttl: float, lease_id: str) -> None:
    """Create a lease and print its ID.

    The lease expires after TTL (such as 60s) unless it is renewed.
    """
    wanted = parse_lease(lease_id)
    granted = settings.run(lambda client: client.lease_grant(math.ceil(ttl), wanted))
    if settings.output != "table":
        emit({"id": hex_id(granted.id), "ttl_s": granted.ttl_s}, settings.output)
        return
    click.echo(hex_id(granted.id))
    if granted.ttl_s != ttl:
        errors.say(f"the granted TTL is {granted.ttl_s} s")


@lease.command(epilog=examples("plasma kv lease revoke 7a1b"))
@click.argument("lease_id", metavar="ID")
@cluster_command
def revoke(settings: Settings, lease_id: str) -> None:
    """Revoke a lease and delete its keys."""
    number = parse_lease(lease_id)
    header = settings.run(lambda client: client.lease_revoke(number))
    print_result({"id": hex_id(number), "revision": header.revision}, settings.output, f"revoked {hex_id(number)}")


@lease.command(
    "keep-alive", epilog=examples("plasma kv lease keep-alive 7a1b", "plasma kv lease keep-alive 7a1b --once")
)
@click.argument("lease_id", metavar="ID")
@option("--once", is_flag=True, help="Renew the lease once and exit.")
@cluster_command
def keep_alive(settings: Settings, lease_id: str, once: bool) -> None:
    """Keep renewing a lease until Ctrl-C, then let it expire.

    Exits with an error if the lease has expired or was revoked.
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
                errors.say(f"lease renewal failed; retrying: {error}")  # the lease may outlast the outage
                await asyncio.sleep(1)
                continue
            emit_event(
                {"id": hex_id(number), "ttl_s": ttl_s}, settings.output, f"renewed {hex_id(number)} for {ttl_s} s"
            )
            if once:
                return
            await asyncio.sleep(ttl_s / _RENEWALS_PER_TTL)

    settings.run(renew)


@lease.command("list", epilog=examples("plasma kv lease list", "plasma kv lease list -o json"))
@cluster_command
def list_(settings: Settings) -> None:
    """List all leases with their remaining time."""

    async def look(client: "Client") -> list[dict[str, Any]]:
        from plasmacloud.client import LeaseNotFound

        found = []
        for number in await client.leases():
            try:
                left = await client.lease_time_to_live(number)
            except LeaseNotFound:  # it has expired since it was listed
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
    """Show a lease's remaining time and its attached keys."""
    number = parse_lease(lease_id)
    left = settings.run(lambda client: client.lease_time_to_live(number, keys=True))
    fields = {"id": hex_id(number), "ttl_s": left.ttl_s, "granted_ttl_s": left.granted_ttl_s}
    summary = f"lease {hex_id(number)} expires in {left.ttl_s} s; granted for {left.granted_ttl_s} s"
    text = "\n".join([summary, *map(printable, left.keys)])
    print_result(fields | {"keys": [plain(key) for key in left.keys]}, settings.output, text)
