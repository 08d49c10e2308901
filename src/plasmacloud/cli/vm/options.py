"""The options of the commands that wait for a VM."""

from collections.abc import Callable
from typing import Any

import click

from plasmacloud.cli.common.settings import Duration


def wait_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the --wait and --within options to a command whose request is carried out asynchronously."""
    within = click.option(
        "--within", type=Duration(), default="60s", show_default=True, metavar="TIME", help="How long to wait."
    )
    wait = click.option("--wait/--no-wait", default=True, help="Wait for completion, or return after the request.")
    return wait(within(command))
