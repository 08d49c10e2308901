"""`plasma cluster`: create a cluster and manage its machines."""

import click

from plasmacloud.cli.cluster.serve import serve
from plasmacloud.cli.common.lazy import Lazy, LazyGroup, examples


@click.group(
    cls=LazyGroup,
    commands=[serve],
    lazy={
        "init": Lazy("plasmacloud.cli.cluster.init:init", "Create a cluster on this machine."),
        "join": Lazy("plasmacloud.cli.cluster.join:join", "Join this machine to a cluster."),
        "token": Lazy("plasmacloud.cli.cluster.token:token", "Create a single-use join token."),
        "members": Lazy("plasmacloud.cli.cluster.members:members", "List the machines and their roles."),
        "store": Lazy("plasmacloud.cli.cluster.store:store", "Choose the machines that run the store."),
        "upgrade": Lazy("plasmacloud.cli.cluster.upgrade:upgrade", "Upgrade all machines to a new release."),
        "upgrade-machine": Lazy(
            "plasmacloud.cli.cluster.maintenance:upgrade", "Upgrade only this machine, or go back."
        ),
        "level": Lazy("plasmacloud.cli.cluster.level:level", "Show the release level, or hold it back."),
        "links": Lazy("plasmacloud.cli.cluster.links:links", "List the machines' networks and their faults."),
        "set-address": Lazy("plasmacloud.cli.cluster.set_address:set_address", "Change this machine's addresses."),
        "zone": Lazy("plasmacloud.cli.cluster.zone:zone", "Assign machines to racks or rooms."),
        "close": Lazy("plasmacloud.cli.cluster.close:close", "Require credentials on every port of an older cluster."),
        "monitoring": Lazy("plasmacloud.cli.cluster.monitoring:monitoring", "Write files for Prometheus and Grafana."),
        "failover": Lazy(
            "plasmacloud.cli.cluster.failover:failover", "Set how long hosts may be unreachable, or suspend failover."
        ),
        "migration": Lazy(
            "plasmacloud.cli.cluster.migration:migration", "Show and change the settings of live migration."
        ),
        "shutdown": Lazy("plasmacloud.cli.cluster.power:shutdown", "Stop all VMs and services, in order."),
        "start": Lazy("plasmacloud.cli.cluster.power:start", "Start the cluster after a shutdown."),
        "leave": Lazy("plasmacloud.cli.cluster.leave:leave", "Remove a machine from the cluster."),
    },
    epilog=examples(
        "plasma cluster init --address 10.0.0.1     # on the first machine; prints a command for the others",
        "plasma cluster join TOKEN                             # on each of the others",
        "plasma cluster members",
    ),
)
def cluster() -> None:
    """Create a cluster of several machines and manage its membership."""
