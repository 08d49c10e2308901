"""Default endpoints and certificates for commands that run on a machine of an installed cluster."""

import os
from functools import partial
from pathlib import Path

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common.options import FILE, option
from plasmacloud.cli.common.settings import SUDO_HINT, Settings

VARIABLE = "PLASMA_SERVER_CONFIG"
"""The environment variable for `plasma server --config`."""
_DEFAULT = Path("/etc/plasma/server.toml")

config_option = partial(option, "--config", envvar=VARIABLE, type=FILE, default=_DEFAULT)


def own_cluster(settings: Settings) -> Settings:
    """Return the settings with this machine's endpoints and certificate, if it has a `plasma server` configuration."""
    file = config_file()
    if not os.access(file, os.R_OK):
        return settings
    from plasmacloud.cluster.machine_config import read_machine

    try:
        machine, _ = read_machine(file, lambda _roles: ())
    except ConfigError:  # `plasma server` reports configuration errors
        return settings
    own = settings.with_endpoints(f"@{machine.endpoints_file}")
    own.tls, own.own_cluster = machine.tls, True
    own.machine_url = f"{machine.scheme}://{f'[{machine.address}]' if ':' in machine.address else machine.address}"
    own.unreachable_hint = "check that `plasma server` is running on the store's machines: systemctl status plasma"
    return own


def default_endpoint_hint() -> str:
    """Return the hint for an unreachable default endpoint. It suggests `plasma up` only without an installation."""
    file = config_file()
    if os.path.exists(file.parent) and not os.access(file if os.path.exists(file) else file.parent, os.R_OK):
        return SUDO_HINT
    if os.path.exists(file):
        return f"pass --endpoints, or omit the TLS flags and make sure that {file} is valid and readable"
    return "start a cluster with `plasma up`, or name one with --endpoints or `plasma login`"


def config_file() -> Path:
    return Path(os.environ.get(VARIABLE) or _DEFAULT)
