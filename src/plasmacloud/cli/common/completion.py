"""Click callbacks for shell completion of scenario, target, VM and host names. See `plasma completion`.

A lookup that fails or is slow yields no suggestions and no message, because the shell would print the message into the
command line.
"""

from pathlib import Path
from typing import TYPE_CHECKING

import click

if TYPE_CHECKING:
    from plasmacloud.vmc.model.inventory import Inventory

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
    inventory = _inventory(ctx)
    return [] if inventory is None else _beginning_with(incomplete, [*inventory.vms])


def hosts(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Complete host names, if the cluster answers quickly."""
    inventory = _inventory(ctx)
    return [] if inventory is None else _beginning_with(incomplete, [*inventory.hosts])


def _inventory(ctx: click.Context) -> "Inventory | None":
    from plasmacloud.base.errors import PlasmaError
    from plasmacloud.cli.common.local_endpoints import own_cluster
    from plasmacloud.cli.common.settings import DEFAULT_ENDPOINTS, make_settings
    from plasmacloud.vmc.service.vms import read_inventory

    said = ctx.find_root().params
    files = {name: said.get(name) for name in ("cacert", "cert", "key")}
    endpoints = ctx.params.get("endpoints") or said["endpoints"]
    try:
        settings = make_settings(endpoints=endpoints, timeout=_ANSWER_S, output="table", no_color=True, **files)
        if endpoints == DEFAULT_ENDPOINTS:
            settings = own_cluster(settings)
        return settings.run(read_inventory)
    except PlasmaError:
        return None


def _beginning_with(incomplete: str, names: list[str]) -> list[str]:
    return sorted(name for name in names if name.startswith(incomplete))
