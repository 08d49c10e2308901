"""CPU models: which processor a guest sees.

A VM with a named model, such as ``Skylake-Server-v4``, sees the same processor on every host that provides the model,
so it can be live-migrated between unlike hosts. With `HOST`, it sees all features of the host that it started on. VMs
of release 0.2.0 have no model, which means the same.

A model may be followed by flags, as in ``Icelake-Server-v2,+md-clear,+mds-no``. A single missing feature rules out a
whole model, and no model has the flags that microcode updates add, so a model alone hides much of a processor.

A model that a user has set is a requirement. One that a VM got by default is a preference: a guest that boots
discovers its processor again, so it can do without what its next host lacks.
"""

import functools
import itertools
import re
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple, Protocol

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
    deciding = _deciding(list(hosts))
    name = next(iter(shared_models(deciding)), "")
    if not name or not with_flags:
        return name
    shared = set.intersection(*(set(host.cpu_flags) for host in deciding))
    implied = {flag for host in deciding if host.cpu_models[0] == name for flag in host.cpu_implied_flags}
    return ",+".join([name, *sorted(shared - implied)])


def _deciding(hosts: Collection[ProvidesModels]) -> Collection[ProvidesModels]:
    return [host for host in hosts if host.accelerator == "kvm" or not host.cpu_models] or hosts


class Processor(NamedTuple):
    """A hashable `ProvidesModels`, which is equal for hosts of the same kind."""

    cpu_models: tuple[str, ...]
    cpu_flags: tuple[str, ...]
    cpu_implied_flags: tuple[str, ...]
    accelerator: str


def fallback_models(model: str, default: str | None, hosts: Mapping[str, Processor]) -> dict[str, str]:
    """Return the setting with which a VM boots on each host that lacks its ``model``, if that is only a preference.

    ``default`` is `VmSpec.default_cpu_model`. Without it, a model is taken for a preference only if it has flags, and
    exactly those that some of the hosts would give a new VM.
    """
    lacking = {name: it for name, it in hosts.items() if lacking_cpu(model, it.cpu_models, it.cpu_flags)}
    if not lacking or default not in (model, None):
        return {}
    (name, flags), kinds = split_model(model), list(dict.fromkeys(hosts.values()))
    groups = (kinds, *itertools.combinations_with_replacement(kinds, 2))
    if default is None and not (flags and any(default_model(group) == model for group in groups)):
        return {}
    deciding = [kind for kind in _deciding(kinds) if kind.cpu_models]

    def fallback(host: Processor) -> str:
        if name in host.cpu_models:
            return ",+".join([name, *(flag for flag in flags if flag in host.cpu_flags)])
        return default_model(deciding) or default_model([host])

    return {host: fallback(kind) for host, kind in lacking.items() if kind in deciding}


def describe_fallback(preferred: str, actual: str) -> str:
    """Say how a result of `fallback_models` differs from the VM's setting, or return "" if there is none."""
    if not actual:
        return ""
    (name, _), (actual_name, actual_flags) = split_model(preferred), split_model(actual)
    if name != actual_name:
        return f"booted with the CPU model {actual_name}, because its host lacks {name}"
    return f"booted without {lacking_cpu(preferred, (name,), tuple(actual_flags))}, which its host lacks"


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
