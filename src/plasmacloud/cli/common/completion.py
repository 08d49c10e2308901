"""What the shell completes: names of scenarios, targets, VMs and hosts. See `plasma completion`.

Each function is one that click asks. What cannot be found out at once is not suggested; nothing is said about it,
because the shell would print it into the command line.
"""

from pathlib import Path
from typing import TYPE_CHECKING

import click

if TYPE_CHECKING:
    from plasmacloud.vmc.model.inventory import Inventory

_ANSWER_S = 0.5


def scenarios(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Of the lab."""
    from plasmacloud.lab.registry.scenarios import SCENARIOS
    from plasmacloud.lab.registry.suites import SUITES

    return _beginning_with(incomplete, [*SCENARIOS, *SUITES])


def targets(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Systems that the lab can test, and files here that may describe one."""
    from plasmacloud.lab.registry.targets import TARGET_NAMES

    return _beginning_with(incomplete, [*TARGET_NAMES, *(file.name for file in Path().glob("*.toml"))])


def vms(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Those of the cluster, if one answers quickly."""
    inventory = _inventory(ctx)
    return [] if inventory is None else _beginning_with(incomplete, [*inventory.vms])


def hosts(ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    """Those of the cluster, if one answers quickly."""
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
