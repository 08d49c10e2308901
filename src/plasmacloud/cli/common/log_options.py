"""Logging options for long-running commands."""

import click

from plasmacloud.cli.common.options import option, options

log_options = options(
    option(
        "--log-level",
        type=click.Choice(["debug", "info", "warning", "error"]),
        default="info",
        help="Minimum level to log.",
    ),
    option(
        "--log-format",
        type=click.Choice(["text", "json"]),
        default="text",
        help="Log as text, or as one JSON object per line.",
    ),
)
