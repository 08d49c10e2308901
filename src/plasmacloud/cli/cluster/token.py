"""`plasma cluster token`: create a join token."""

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.options import option
from plasmacloud.cli.common.output import print_result
from plasmacloud.cli.common.settings import Duration, Settings, cluster_command


@click.command(epilog=examples("plasma cluster token", "plasma cluster token --lifetime 10m"))
@option("--lifetime", type=Duration(), default="24h", help="How long the token is valid.")
@cluster_command
def token(settings: Settings, lifetime: float) -> None:
    """Create a token that lets one machine join the cluster.

    The token contains the addresses of existing machines, a single-use secret and the fingerprint of the cluster's CA.
    Its holder can add a machine, and machines have full access, so treat it like a password.
    """
    from plasmacloud.base import pki
    from plasmacloud.cli.common.cloud.choice import machine_only_hint
    from plasmacloud.cluster.join.token_store import make_token

    if settings.tls is None and (hint := machine_only_hint(settings)):
        raise ConfigError("a join token gives a machine's full access, so only a machine can create it", hint=hint)
    if settings.tls is None or settings.tls.authority is None:
        raise ConfigError(
            "join tokens require a cluster with TLS", hint="create such a cluster with `plasma cluster init`"
        )
    authority = pki.fingerprint(settings.tls.authority.read_bytes())
    made = settings.run(lambda client: make_token(client, authority, lifetime))
    print_result({"token": made}, settings.output, made)
