"""The page of all keys in a machine's configuration file, from the flags of each role's command."""

import pkgutil
from collections.abc import Iterator

import click

from plasmacloud.cli.common.command_flags import flags_of
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.roles import KINDS

from .tables import prose, table

_INTRODUCTION = """\
# Configuration keys

These are all keys of the role tables in `/etc/plasma/server.toml`. [Machine configuration](machines.md)
explains the file and its top-level settings. Each key is also a flag of the role's command.

*Derived* means that `plasma server` computes the value from the machine's name, address, certificates and data
directory. You can override such a key, but rarely need to.
"""
_MACHINE = MachineConfig(
    name="n1", address="10.0.0.1", second_address="10.0.1.1", storage_address="10.0.2.1", pki="/etc/plasma/pki"
)
_SHARED = {
    "output",
    "no-color",
    "help",
    "timeout",
    "user",
    "password-file",
    "endpoints",
    "cacert",
    "cert",
    "key",
    "config",
}


def page() -> str:
    sections = []
    for role, kind in KINDS.items():
        rows = _rows(pkgutil.resolve_name(kind.path), set(kind.flags(_MACHINE, {})))
        command = f"[`plasma {' '.join(kind.words)}`](cli/{kind.words[0]}.md)"
        sections.append(f"\n## `[{role}]`\n\nThis role runs {command}.\n\n{table(('key', 'default', 'meaning'), rows)}")
    return _INTRODUCTION + "".join(sections)


def _rows(command: click.Command, derived: set[str]) -> Iterator[tuple[str, str, str]]:
    names: dict[click.Option, list[str]] = {}
    for name, option in flags_of(command).items():
        if not option.hidden and name not in _SHARED:
            names.setdefault(option, []).append(name)
    for option, keys in names.items():
        default = "derived" if derived.intersection(keys) else _default(option)
        yield ", ".join(f"`{key}`" for key in keys), default, prose(option.help or "")


def _default(option: click.Option) -> str:
    if isinstance(option.show_default, str):
        return prose(option.show_default)
    if option.is_flag:
        return f"`{str(option.default is True).lower()}`"
    return f"`{option.default}`" if isinstance(option.default, str | int | float) and option.default != "" else ""
