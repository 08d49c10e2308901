"""The --network option: `none`, `user`, `bridge:NAME`, or the name of a network."""

from typing import Any

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.param_type import ParamType

NETWORK_HELP = (
    "NAME: a private network that connects its VMs across hosts. bridge:NAME: a bridge on the host. user: outbound "
    "only, for trusted guests; they can reach whatever their host can reach."
)


class NetworkName(ParamType[str]):
    """A network name. Only its syntax is checked here."""

    name = "network"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        from plasmacloud.vmc.model.network_names import stored

        try:
            stored(str(value))
        except ConfigError as error:
            self.fail(f"{error}: {error.hint}", param, ctx)
        return str(value)
