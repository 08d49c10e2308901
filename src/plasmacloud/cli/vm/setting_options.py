"""Derives the options of `plasma vm create` and `plasma vm set` from the declared VM settings."""

import sys
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import click
from click.core import ParameterSource

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.common import completion, errors
from plasmacloud.cli.common.options import options
from plasmacloud.cli.common.password_input import read_password
from plasmacloud.cli.common.settings import Size
from plasmacloud.cli.vm.device_options import NIC, GivenNic
from plasmacloud.vmc.model.cloud_init import read_seed, read_ssh_keys
from plasmacloud.vmc.model.declarations import DeclaredSetting, Group, Unit
from plasmacloud.vmc.model.settings import SETTINGS
from plasmacloud.vmc.model.spec import default_text

_ATTRIBUTES: Final[Mapping[str, Mapping[str, Any]]] = {
    "after": {"shell_complete": completion.vms},
    "network": {"type": NIC},
    "hardware": {"type": int},
    "cloud_init": {"type": click.Path(exists=True, path_type=Path)},
}
_GROWING: Final = ("cpus", "memory_mib")
_NOTES: Final = {
    "network": "A guest on user can reach whatever its host can. Append ,mac=MAC or ,vlan=TAG or ,model=e1000.",
    "guest_password": "It is read from this file; - prompts for it or reads standard input.",
    "ssh_keys": "Give a key, or a file of keys.",
}


class SettingsCommand(click.Command):
    """A command whose help lists the options of VM settings under the headings of their groups."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        headings = {_parameter(setting): setting.about.group.value for setting in SETTINGS.values()}
        sections: dict[str, list[tuple[str, str]]] = {group.value: [] for group in Group}
        for parameter in self.get_params(ctx):
            if isinstance(parameter, click.Option) and (row := parameter.get_help_record(ctx)):
                sections.setdefault(headings.get(parameter.name or "", "Options"), []).append(row)
        for heading, rows in sections.items():
            with formatter.section(heading):
                formatter.write_dl(rows)


def setting_options(
    settings: Iterable[DeclaredSetting], *, new_vm: bool, **overrides: Mapping[str, Any]
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Add an option for each setting, except for tables of devices. The command passes its values to `given_settings`.

    ``overrides`` has further arguments of `click.option` by setting. Their ``help`` is appended to the setting's.
    """
    return options(*(_option(it, new_vm, overrides.get(it.name, {})) for it in settings if it.kind is not dict))


def given_settings(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that the user has given, with the names and the values that they have in the API."""
    context, given = click.get_current_context(), {}
    for setting in SETTINGS.values():
        parameter = _parameter(setting)
        if parameter in values and context.get_parameter_source(parameter) is not ParameterSource.DEFAULT:
            given[setting.name] = _convert(setting, values[parameter])
    return given


def with_first_nic(given: Mapping[str, Any], nic: GivenNic) -> dict[str, Any]:
    """Add the parts of a --network value, which must not contradict the options for the same settings."""
    merged = {**given, "network": nic.network}
    for name, value in {"mac": SETTINGS["mac"].validate(nic.mac), "vlan": nic.vlan, "nic_model": nic.model}.items():
        if value is not None and merged.setdefault(name, value) != value:
            raise click.UsageError(f"{SETTINGS[name].flag} is {merged[name]}, but --network says {value}")
    return merged


def _parameter(setting: DeclaredSetting) -> str:
    """Return the name of the option's parameter, which is also the end of its environment variable."""
    return "ssh_key" if setting.name == "ssh_keys" else setting.identifier


def _option(setting: DeclaredSetting, new_vm: bool, overrides: Mapping[str, Any]) -> Callable[..., Any]:
    flag, unit = setting.flag, setting.unit
    attributes: dict[str, Any] = {"metavar": setting.about.metavar}
    if setting.kind is bool:
        flag, attributes["default"] = f"{flag}/--no-{setting.key}", None
    elif unit is not None and unit is not Unit.MEGABITS:
        attributes |= {"metavar": "TIME"} if unit is Unit.SECONDS else {"metavar": "SIZE", "type": Size()}
    elif setting.kind is float:
        attributes["type"] = click.FloatRange(*setting.bounds)
    elif setting.kind is int and unit is None:
        attributes["type"] = click.IntRange(*setting.bounds)
    elif setting.choices:
        attributes["type"] = click.Choice(setting.choices, case_sensitive=False)
    attributes["multiple"] = setting.kind is tuple and not setting.about.comma_separated
    attributes |= {**_ATTRIBUTES.get(setting.name, {}), **overrides}
    if new_vm and setting.default is not None and not attributes["multiple"]:
        attributes["default"] = unit.to_text(setting.default) if unit else setting.default
    sentences = [
        setting.about.help,
        _NOTES.get(setting.name),
        f"Default: {default}." if new_vm and (default := default_text(setting)) not in ("none", "false") else "",
        overrides.get("help") or ("Repeatable." if attributes["multiple"] else ""),
        "Needs a restart." if setting.about.restart and not new_vm and setting.name not in _GROWING else "",
    ]
    attributes["help"] = " ".join(filter(None, sentences))
    return click.option(flag, _parameter(setting), **attributes)


def _convert(setting: DeclaredSetting, value: Any) -> Any:
    if setting.name == "cloud_init":
        return read_seed(value)
    if setting.name == "guest_password":
        return value and read_guest_password(value)
    if setting.name == "ssh_keys":
        return read_ssh_keys(value)
    if setting.about.comma_separated:
        value = tuple(item.strip() for item in value.split(",") if item)
    try:
        if setting.unit is Unit.MEBIBYTES:
            is_decimal, value = value % (1 << 20), setting.parse(f"{value}B", setting.flag)
            if is_decimal:
                errors.say(f"{setting.flag} is {value}MiB; GB and MB are decimal units, unlike GiB and MiB")
        elif setting.unit in (Unit.SECONDS, Unit.MEGABITS):
            value = setting.parse(value, setting.flag)
    except ConfigError as error:
        raise click.UsageError(f"{error}: {error.hint}" if error.hint else str(error)) from error
    return setting.validate(value)


def read_guest_password(file: str) -> str:
    if file == "-" and sys.stdin.isatty():
        return str(click.prompt("guest password", hide_input=True, confirmation_prompt=True, err=True))
    if not (password := read_password(Path(file))):
        raise ConfigError("the file with the guest's password is empty, or begins with an empty line")
    return password
