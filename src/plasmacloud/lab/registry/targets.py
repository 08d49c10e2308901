"""The registry of built-in targets. To add a target, write its module and list it here."""

from pathlib import Path

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.engine.target import Target
from plasmacloud.lab.targets.canary.target import Canary, StaleCanary, UnsyncedCanary
from plasmacloud.lab.targets.chainfire.target import ChainFire
from plasmacloud.lab.targets.etcd.target import Etcd, EtcdTuned

_ALL: tuple[Target, ...] = (ChainFire(), Etcd(), EtcdTuned(), Canary(), StaleCanary(), UnsyncedCanary())
TARGETS: dict[str, Target] = {target.name: target for target in _ALL}
DATA_SERVICES = ("lightningstor", "flaredb")
"""These targets hold the nodes and keys of a scenario, so each scenario gets a new instance."""
TARGET_NAMES = (*TARGETS, *DATA_SERVICES)


def find_target(name: str) -> Target:
    """Return the named target or load a target file. Raises `ConfigError` with the valid names if it is unknown."""
    if name.endswith(".toml"):
        from plasmacloud.lab.targets.service.target_file import open_target

        target = open_target(Path(name))
        if target.name in TARGET_NAMES:
            raise ConfigError(
                f"{name}: {target.name!r} is the name of a built-in target", hint="choose another name for your target"
            )
        return target
    if name in DATA_SERVICES:
        from plasmacloud.lab.targets.data_services.target import FlareDb, LightningStor

        return FlareDb() if name == "flaredb" else LightningStor()
    try:
        return TARGETS[name]
    except KeyError:
        raise ConfigError(
            f"unknown target {name!r}", hint=f"targets are {', '.join(TARGET_NAMES)}, or a .toml target file"
        ) from None
