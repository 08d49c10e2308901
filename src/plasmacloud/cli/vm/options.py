"""Option types and help texts shared by `plasma vm launch` and `plasma vm set`."""

from collections.abc import Callable
from typing import Any

import click

from plasmacloud.cli.common.settings import Duration

PRIORITY = click.IntRange(-100, 100)
PRIORITY_HELP = "VMs with a higher priority are placed and started first."
AFTER_HELP = "Start after this VM when both need starting. Repeatable."
SCREEN_HELP = "Serve the VM's display over VNC, for `plasma vm screen`."
HARDWARE_HELP = (
    "Virtual hardware version: 1 is that of 0.2.0; 2 adds a display adapter and disk serial numbers; 3 adds further "
    "disks and NICs, a CD drive, UEFI and the guest agent."
)
NETWORK_HELP = (
    "NAME: a private network that connects its VMs across hosts. bridge:NAME: a bridge on the host. user: outbound "
    "only, for trusted guests; they can reach whatever their host can reach. Append ,mac=MAC or ,vlan=TAG or "
    ",model=e1000 as needed."
)
SPREAD_HELP = "Anti-affinity: VMs with the same WORD run on different hosts if capacity allows."


def wait_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the --wait and --within options to a command whose request is carried out asynchronously."""
    within = click.option(
        "--within", type=Duration(), default="60s", show_default=True, metavar="TIME", help="How long to wait."
    )
    wait = click.option("--wait/--no-wait", default=True, help="Wait for completion, or return after the request.")
    return wait(within(command))
