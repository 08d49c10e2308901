"""`plasma cluster`: machines that form a cloud."""

import click

from plasmacloud.cli.cluster.serve import serve
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples


@click.group(
    cls=LazyGroup,
    lazy={
        "init": Lazy("plasmacloud.cli.cluster.init:init", "Make this machine the first one of a cloud."),
        "join": Lazy("plasmacloud.cli.cluster.join:join", "Bring this machine into a cloud."),
        "token": Lazy("plasmacloud.cli.cluster.token:token", "Make a token that lets one machine in."),
        "members": Lazy("plasmacloud.cli.cluster.members:members", "List the machines and what they run."),
        "monitoring": Lazy("plasmacloud.cli.cluster.monitoring:monitoring", "Write files for Prometheus and Grafana."),
        "leave": Lazy("plasmacloud.cli.cluster.leave:leave", "Take a machine out."),
    },
    epilog=examples(
        "plasma cluster init --address 10.0.0.1     # on the first machine; prints a command for the others",
        "plasma cluster join TOKEN                             # on each of the others",
        "plasma cluster members",
    ),
)
def cluster() -> None:
    """Make a cloud of several machines, and look after them."""


cluster.add_command(serve)
