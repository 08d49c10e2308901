"""The options of the commands that wait for a VM."""

from collections.abc import Callable
from typing import Any

import click

from plasmacloud.cli.common.settings import Duration

DEFAULT_WITHIN_S = 60


def wait_options(command: Callable[..., Any], text: str = "How long to wait.") -> Callable[..., Any]:
    """Add the --wait and --within options to a command whose request is carried out asynchronously."""
    within = click.option(
        "--within", type=Duration(), default=f"{DEFAULT_WITHIN_S}s", show_default=True, metavar="TIME", help=text
    )
    wait = click.option("--wait/--no-wait", default=True, help="Wait for completion, or return after the request.")
    return wait(within(command))


def shutdown_wait_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add `wait_options` to a command that shuts a guest down."""
    return wait_options(
        command,
        "Give the guest at least this long to shut down before it is powered off, and fail if the request takes "
        "longer. The default value leaves the guest its stop timeout, and waits for the VM's own in addition.",
    )
