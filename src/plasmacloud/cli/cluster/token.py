"""`plasma cluster token`: lets one machine in."""

from typing import TYPE_CHECKING

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit
from plasmacloud.cli.common.settings import Duration, Settings, cluster_command

if TYPE_CHECKING:
    from plasmacloud.client import Client


@click.command(epilog=examples("plasma cluster token", "plasma cluster token --lifetime 10m"))
@click.option("--lifetime", type=Duration(), default="24h", show_default=True, help="It is good for so long.")
@cluster_command
def token(settings: Settings, lifetime: float) -> None:
    """Make a token with which one machine can join.

    It has the addresses of machines to ask, a secret that is good once, and the fingerprint of the cluster's authority.
    Whoever has it can bring in a machine, and a machine may do everything: send it as you would send a password.
    """
    from plasmacloud.base import pki
    from plasmacloud.cluster.join.token_store import make_token

    if settings.tls is None or settings.tls.authority is None:
        raise ConfigError(
            "a cluster without certificates has no tokens", hint="plasma cluster init makes one with them"
        )
    authority = pki.fingerprint(settings.tls.authority.read_bytes())

    async def work(client: "Client") -> str:
        return await make_token(client, authority, lifetime)

    made = settings.run(work)
    if settings.output == "table":
        click.echo(made)
    else:
        emit({"token": made}, settings.output)
