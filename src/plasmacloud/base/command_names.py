"""The former names of commands, which remain as hidden aliases in the CLI and in the console's command bar."""

from typing import Final

ALIASES: Final = {
    "": {"disk": "drive"},
    "backup": {"restore": "restore-store"},
    "backup job": {"put": "set"},
    "cluster zone": {"unset": "remove"},
    "flaredb tenant": {"forward": "replicate", "failback": "switchover"},
    "iam group": {"put": "set"},
    "iam policy": {"put": "set"},
    "iam project": {"put": "create"},
    "iam provider": {"put": "set"},
    "iam user": {"add": "create"},
    "s3 bucket": {"failback": "switchover"},
    "s3 user": {"add": "create", "remove": "delete"},
    "s3 webhook": {"add": "set", "remove": "delete"},
    "site": {"add": "replicate"},
    "token": {"revoke": "delete"},
    "vm": {"launch": "create", "shutdown": "stop", "suspend": "pause"},
    "vm disk": {"add": "create"},
}
"""The current name of each alias, by command group."""
SYNONYMS: Final = ("shutdown", "suspend")
"""Aliases that have always existed beside their command, which therefore does not inherit their configuration."""


def current_name(command: str) -> str:
    """Return a command such as ``iam user add`` under its current name."""
    group, _, verb = command.rpartition(" ")
    return f"{group} {ALIASES.get(group, {}).get(verb, verb)}".lstrip()
