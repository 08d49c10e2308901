"""CPU models: which processor a guest sees.

A VM with a named model, such as ``Skylake-Server-v4``, sees the same processor on every host that provides the model,
so it can be live-migrated between unlike hosts. With `HOST`, it sees all features of the host that it started on. VMs
of release 0.2.0 have no model, which means the same.

A model may be followed by flags, as in ``Icelake-Server-v2,+md-clear,+mds-no``. A single missing feature rules out a
whole model, and no model has the flags that microcode updates add, so a model alone hides much of a processor.
"""

import functools
import re
from collections.abc import Iterable
from typing import Final, Protocol

from plasmacloud.base.errors import ConfigError

HOST: Final = "host"
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}", re.ASCII)
_FLAG: Final = re.compile(r"[a-z0-9][a-z0-9_.-]{0,31}", re.ASCII)
_LISTED: Final = 8


class ProvidesModels(Protocol):
    """The part of a host's record that this module reads."""

    @property
    def cpu_models(self) -> tuple[str, ...]:
        """The models that the host provides, best first."""

    @property
    def cpu_flags(self) -> tuple[str, ...]:
        """The flags that the host can add to a model."""

    @property
    def cpu_implied_flags(self) -> tuple[str, ...]:
        """The flags that the host's best model includes."""

    @property
    def accelerator(self) -> str:
        """Either ``kvm`` or ``tcg``."""


def split_model(model: str) -> tuple[str, list[str]]:
    """Return the name and the flags in a VM's setting."""
    name, *flags = model.split(",+")
    return name, flags


@functools.lru_cache(maxsize=256)  # Placement asks for each pair of a VM and a host.
def lacking_cpu(model: str, models: tuple[str, ...], flags: tuple[str, ...]) -> str:
    """Describe what a host with these models and flags lacks for a VM's setting, or return ""."""
    name, needed = split_model(model)
    if is_named(model) and name not in models:
        return f"the CPU model {name}"
    missing = [flag for flag in needed if flag not in flags]
    return f"the CPU flag{'s' * (len(missing) > 1)} {', '.join(missing)}" if missing else ""


def names_model(wanted: str, stored: str) -> bool:
    """Return whether a user's spelling means the stored setting. Case, version and the order of flags are optional."""
    (name, flags), (stored_name, stored_flags) = split_model(wanted.lower()), split_model(stored.lower())
    return name in (stored_name, stored_name.rpartition("-v")[0]) and set(flags) == set(stored_flags)


def is_named(model: str | None) -> bool:
    """Return whether a VM's setting names a model, as opposed to passing the host's processor through."""
    return bool(model) and model != HOST


def cpu_option(model: str, accelerator: str) -> str:
    """Return the value of QEMU's ``-cpu``. QEMU then refuses to start if a feature is missing. Raises `ConfigError`."""
    if not is_named(model):
        return "host" if accelerator == "kvm" else "max"
    name, flags = split_model(model)
    if _NAME.fullmatch(name) is None or not all(map(_FLAG.fullmatch, flags)):
        raise ConfigError(f"{model!r} is not a valid CPU model")
    return f"{model},enforce"


def shared_models(hosts: Iterable[ProvidesModels]) -> tuple[str, ...]:
    """Return the models that all hosts provide, best first."""
    lists = [host.cpu_models for host in hosts]
    return tuple(model for model in lists[0] if all(model in each for each in lists)) if lists else ()


def default_model(hosts: Iterable[ProvidesModels], *, with_flags: bool = True) -> str:
    """Return the setting for a new VM: the best model and the flags that all hosts provide, or "" without a model.

    Hosts that emulate count only if no host has KVM, so that one such host does not impose its old model on all VMs.
    """
    known = list(hosts)
    deciding = [host for host in known if host.accelerator == "kvm" or not host.cpu_models] or known
    name = next(iter(shared_models(deciding)), "")
    if not name or not with_flags:
        return name
    shared = set.intersection(*(set(host.cpu_flags) for host in deciding))
    implied = {flag for host in deciding if host.cpu_models[0] == name for flag in host.cpu_implied_flags}
    return ",+".join([name, *sorted(shared - implied)])


def check_model(model: str, hosts: Iterable[ProvidesModels]) -> str:
    """Return the exact name of a model that a user asked for. Raises `ConfigError` if no host provides it.

    Case is ignored, and a name without a version means the best version that a host provides.
    """
    if not is_named(model.lower()):
        return model.lower()
    known = list(hosts)
    provided = dict.fromkeys([*shared_models(known), *(name for host in known for name in host.cpu_models)])
    wanted, flags = split_model(model.lower())
    for name in provided:
        if names_model(wanted, name):
            setting = ",+".join([name, *sorted(set(flags))])
            lacks = [lacking_cpu(setting, it.cpu_models, it.cpu_flags) for it in known if name in it.cpu_models]
            if all(lacks):
                raise ConfigError(f"no host with the CPU model {name} provides {min(lacks, key=len)}")
            return setting
    choices = ", ".join([HOST, *list(provided)[:_LISTED]])
    raise ConfigError(f"no host provides the CPU model {model!r}", hint=f"the best available models are: {choices}")
