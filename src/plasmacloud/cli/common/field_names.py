"""Names the field of a validation error as the running command does."""

import re

import click

from plasmacloud.base.errors import PlasmaError


def name_option_in(error: PlasmaError) -> None:
    """Reword an error that has a ``field`` and a ``rule``, if an option or argument of the command gives that field."""
    field, context = getattr(error, "field", ""), click.get_current_context(silent=True)
    if not field or context is None:
        return
    for part in reversed(field.split(".")):
        stem = re.sub(r"_(s|bytes|mib)$", "", part).replace("_", "-")
        for parameter in context.command.params:
            names = {(parameter.name or "").replace("_", "-"), *(each.lstrip("-") for each in parameter.opts)}
            if names & {stem, stem.removesuffix("s")}:
                is_option = isinstance(parameter, click.Option)
                name = max(parameter.opts, key=len) if is_option else parameter.human_readable_name
                error.args = (f"{name} {getattr(error, 'rule', '')}",)
                return
