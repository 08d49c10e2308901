"""What a VM's card is on, as an option: `none`, `user`, `bridge:NAME`, or the name of a network."""

from typing import Any

import click

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.param_type import ParamType

NETWORK_HELP = (
    "NAME: VMs with the same NAME reach each other, wherever they run. bridge:NAME: on a bridge of its host. user: for "
    "guests that you trust; they reach what their host reaches, and nobody reaches them."
)


class NetworkName(ParamType[str]):
    """Checked; everything else about it the store decides."""

    name = "network"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """As it was written."""
        from plasmacloud.vmc.network.names import stored

        try:
            stored(str(value))
        except ConfigError as error:
            self.fail(f"{error}: {error.hint}", param, ctx)
        return str(value)
