"""Option types and help texts shared by `plasma vm launch` and `plasma vm set`."""

import click

PRIORITY = click.IntRange(-100, 100)
PRIORITY_HELP = "VMs with a higher priority are placed and started first."
AFTER_HELP = "Start after this VM when both need starting. Repeatable."
SCREEN_HELP = "Serve the VM's display over VNC, for `plasma vm screen`."
HARDWARE_HELP = "Virtual hardware version: 1 is that of 0.2.0; 2 adds a display adapter and disk serial numbers."
SPREAD_HELP = "Anti-affinity: VMs with the same WORD run on different hosts if capacity allows."
