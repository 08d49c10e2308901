"""The systems the lab can put under test. A new one is one small file and one line here."""

from pathlib import Path

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.target import Target
from plasmacloud.lab.targets.canary.target import Canary, StaleCanary, UnsyncedCanary
from plasmacloud.lab.targets.chainfire.target import ChainFire
from plasmacloud.lab.targets.etcd.target import Etcd, EtcdTuned

_ALL: tuple[Target, ...] = (ChainFire(), Etcd(), EtcdTuned(), Canary(), StaleCanary(), UnsyncedCanary())
TARGETS: dict[str, Target] = {target.name: target for target in _ALL}
DATA_SERVICES = ("lightningstor", "flaredb")
"""Made anew for each scenario, whose nodes and keys they hold."""
TARGET_NAMES = (*TARGETS, *DATA_SERVICES)


def find_target(name: str) -> Target:
    """The target with that name, or the one that a file describes. Raises `ConfigError` naming those that exist."""
    if name.endswith(".toml"):
        from plasmacloud.lab.targets.service.target_file import open_target

        target = open_target(Path(name))
        if target.name in TARGET_NAMES:
            raise ConfigError(
                f"{name}: the lab has a target {target.name!r} of its own", hint="give yours another name"
            )
        return target
    if name in DATA_SERVICES:
        from plasmacloud.lab.targets.data_services.target import FlareDb, LightningStor

        return FlareDb() if name == "flaredb" else LightningStor()
    try:
        return TARGETS[name]
    except KeyError:
        raise ConfigError(
            f"there is no target {name!r}", hint=f"targets are {', '.join(TARGET_NAMES)}, and files that end with .toml"
        ) from None
