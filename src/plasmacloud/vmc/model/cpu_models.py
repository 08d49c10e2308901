"""CPU models: which processor a guest sees.

A VM with a named model, such as ``Skylake-Server-v4``, sees the same processor on every host that provides the model,
so it can be live-migrated between unlike hosts. With `HOST`, it sees all features of the host that it started on. VMs
of release 0.2.0 have no model, which means the same.
"""

import re
from collections.abc import Iterable
from typing import Final, Protocol

from plasmacloud.base.errors import ConfigError

HOST: Final = "host"
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}", re.ASCII)
_LISTED: Final = 8


class ProvidesModels(Protocol):
    """The part of a host's record that this module reads."""

    @property
    def cpu_models(self) -> tuple[str, ...]:
        """The models that the host provides, best first. Hosts of release 0.2.0 list none."""


def is_named(model: str | None) -> bool:
    """Return whether a VM's setting names a model, as opposed to passing the host's processor through."""
    return bool(model) and model != HOST


def cpu_option(model: str, accelerator: str) -> str:
    """Return the value of QEMU's ``-cpu``. QEMU then refuses to start if a feature is missing. Raises `ConfigError`."""
    if not is_named(model):
        return "host" if accelerator == "kvm" else "max"
    if _NAME.fullmatch(model) is None:
        raise ConfigError(f"{model!r} is not a valid CPU model")
    return f"{model},enforce"


def shared_models(hosts: Iterable[ProvidesModels]) -> tuple[str, ...]:
    """Return the models that all hosts provide, best first."""
    lists = [host.cpu_models for host in hosts]
    return tuple(model for model in lists[0] if all(model in each for each in lists)) if lists else ()


def default_model(hosts: Iterable[ProvidesModels]) -> str:
    """Return the model for a new VM: the best that all hosts provide, or "" if they share none."""
    return next(iter(shared_models(hosts)), "")


def check_model(model: str, hosts: Iterable[ProvidesModels]) -> str:
    """Return the exact name of a model that a user asked for. Raises `ConfigError` if no host provides it.

    Case is ignored, and a name without a version means the best version that a host provides.
    """
    if not is_named(model.lower()):
        return model.lower()
    known = list(hosts)
    provided = dict.fromkeys([*shared_models(known), *(name for host in known for name in host.cpu_models)])
    for name in provided:
        if model.lower() in (name.lower(), name.lower().rpartition("-v")[0]):
            return name
    choices = ", ".join([HOST, *list(provided)[:_LISTED]])
    raise ConfigError(f"no host provides the CPU model {model!r}", hint=f"the best available models are: {choices}")
