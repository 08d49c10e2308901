"""Click callbacks for shell completion of scenario, target, VM and host names. See `plasma completion`.

A lookup that fails or is slow yields no suggestions and no message, because the shell would print the message into the
command line.
"""

from pathlib import Path

import click

from plasmacloud.base.errors import PlasmaError
from plasmacloud.cli.common.local_endpoints import own_cluster
from plasmacloud.cli.common.settings import DEFAULT_ENDPOINTS, make_settings

_ANSWER_S = 0.5


def scenarios(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Complete the names of lab scenarios and suites."""
    from plasmacloud.lab.registry.scenarios import SCENARIOS
    from plasmacloud.lab.registry.suites import SUITES

    return _beginning_with(incomplete, [*SCENARIOS, *SUITES])


def targets(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Complete the names of lab targets and of TOML files in the current directory."""
    from plasmacloud.lab.registry.targets import TARGET_NAMES

    return _beginning_with(incomplete, [*TARGET_NAMES, *(file.name for file in Path().glob("*.toml"))])


def vms(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Complete VM names, if the cluster answers quickly."""
    return _beginning_with(incomplete, _names(ctx)[0])


def hosts(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Complete host names, if the cluster answers quickly."""
    return _beginning_with(incomplete, _names(ctx)[1])


def _names(ctx: click.Context) -> tuple[list[str], list[str]]:
    """Return the names of the VMs, as they are typed in the chosen project, and those of the hosts."""
    from plasmacloud.cli.common.cloud.command import CloudSettings
    from plasmacloud.identity.projects import relative_name

    said = ctx.find_root().params
    shared = ("cacert", "cert", "key", "api", "api_token_file", "project")
    given = {name: ctx.params.get(name) or said.get(name) for name in shared}
    endpoints = ctx.params.get("endpoints") or said["endpoints"]
    try:
        settings = make_settings(endpoints=endpoints, timeout=_ANSWER_S, output="table", no_color=True, **given)
        if endpoints == DEFAULT_ENDPOINTS:
            settings.endpoints_given = False
            settings = own_cluster(settings)
        chosen = CloudSettings(settings)
        inventory = chosen.run(lambda cloud: cloud.inventory())
    except PlasmaError:
        return [], []
    return [relative_name(vm, chosen.project or "default") for vm in inventory.vms], [*inventory.hosts]


def _beginning_with(incomplete: str, names: list[str]) -> list[str]:
    return sorted(name for name in names if name.startswith(incomplete))
