"""The cluster that this machine belongs to: whom commands talk to here, unless they are told otherwise."""

import os
from pathlib import Path

from plasmacloud.cli.common.settings import Settings

VARIABLE = "PLASMA_SERVER_CONFIG"
"""As `plasma server --config` has it."""
_DEFAULT = "/etc/plasma/server.toml"


def own_cluster(settings: Settings) -> Settings:
    """The same settings, with the endpoints and the certificate of `plasma server`, where this machine has its file."""
    file = Path(os.environ.get(VARIABLE) or _DEFAULT)
    if not os.access(file, os.R_OK):
        return settings
    from plasmacloud.base.errors import ConfigError
    from plasmacloud.cluster.machine_config import read_machine

    try:
        machine, _ = read_machine(file, lambda _roles: ())
    except ConfigError:  # `plasma server` says what is wrong with it
        return settings
    return Settings(
        endpoints=f"@{machine.endpoints_file}",
        timeout_s=settings.timeout_s,
        output=settings.output,
        tls=machine.tls,
        user=settings.user,
        password_file=settings.password_file,
        own_cluster=True,
    )
