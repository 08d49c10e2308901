"""The parameters that the commands for VMs share."""

from functools import partial

import click

from plasmacloud.cli.common import completion
from plasmacloud.cli.common.options import option, options
from plasmacloud.cli.common.settings import duration_option

DEFAULT_WITHIN_S = 60


_wait_option = option("--wait/--no-wait", default=True, help="Wait for completion, or return after the request.")
_within_option = partial(duration_option, "--within", default=f"{DEFAULT_WITHIN_S}s")

vm_argument = click.argument("vm", shell_complete=completion.vms)
first_boot_option = click.option(
    "--repeat-first-boot",
    is_flag=True,
    allow_from_autoenv=False,
    help="Let cloud-init run the user data again at the next start, on the existing disks.",
)
wait_options = options(_wait_option, _within_option(help="How long to wait."))
shutdown_wait_options = options(
    _wait_option,
    _within_option(
        help="Give the guest at least this long to shut down, and fail if the request takes longer. "
        "Without this flag, its stop timeout applies."
    ),
)
