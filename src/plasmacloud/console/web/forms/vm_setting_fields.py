"""Derives the fields of the forms that create and edit a VM from the declared VM settings."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from plasmacloud.base.errors import ConfigError
from plasmacloud.console.web.forms import choices
from plasmacloud.console.web.forms.model import YES, Entry, Field, Kind, Values
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.vmc.model.cloud_init_options import CLOUD_INIT_OPTIONS, CloudInitOptions, with_options
from plasmacloud.vmc.model.declarations import DeclaredSetting, Group, Unit
from plasmacloud.vmc.model.records import CloudInit
from plasmacloud.vmc.model.settings import CHANGEABLE_SETTINGS, SETTINGS
from plasmacloud.vmc.model.spec import WantedVm, default_text

_PROMINENT: Final = ("cpus", "memory_mib", "disk_bytes", "network", "guest_user", "guest_password", "ssh_keys")
"""The other settings are folded into their groups."""
_PROMINENT_IN_EDIT: Final = ("tags", "notes", "deletion_protection")
_NOT_EDITED: Final = ("disk_bytes", "cdrom", "after", "cloud_init", *CLOUD_INIT_OPTIONS)
"""Disks, CDs and cloud-init data have their own forms, and no option removes a single dependency."""
_KINDS: Final[Mapping[object, Kind]] = {
    Unit.BYTES: Kind.BYTES,
    Unit.MEBIBYTES: Kind.MEBIBYTES,
    Unit.SECONDS: Kind.SECONDS,
    Unit.MEGABITS: Kind.MEGABITS,
    bool: Kind.CHECKBOX,
    float: Kind.DECIMAL,
    int: Kind.NUMBER,
    str: Kind.TEXT,
    tuple: Kind.LIST,
    CloudInit: Kind.DOCUMENT,
}
_ATTRIBUTES: Final[Mapping[str, Mapping[str, Any]]] = {
    "cpus": {"default": "1", "help": ""},
    "memory_mib": {"empty": "suited to the image"},
    "pool": {"kind": Kind.CHOICE, "choices": choices.pools},
    "network": {
        "choices": choices.networks,
        "suggest": choices.suggested_network,
        "help": "bridge:NAME, a VM network, user or none.",
    },
    "tags": {"undo": "--untag"},
    "ssh_keys": {"has_commas": True},
    "notes": {"kind": Kind.PARAGRAPHS},
    "cloud_init": {"name": "user_data", "help": ""},
}


def _field(setting: DeclaredSetting) -> Field:
    about, kind = setting.about, _KINDS[setting.unit or setting.kind]
    takes_iso = about.metavar == "IMAGE"
    if setting.choices or takes_iso:
        kind = Kind.CHOICE
    elif about.secret:
        kind = Kind.PASSWORD
    elif about.comma_separated:
        kind = Kind.TEXT
    field = Field(
        setting.identifier,
        about.label,
        kind,
        setting.flag,
        undo=f"--no-{setting.key}" if kind is Kind.CHECKBOX else "",
        body=setting.name,
        help=about.help + (" One on each line." if kind is Kind.LIST else ""),
        choices=choices.isos if takes_iso else setting.choices,
        empty=f"default: {default_text(setting)}" if setting.choices or kind is Kind.NUMBER else default_text(setting),
        advanced=setting.name not in _PROMINENT,
        group=about.group.value,
    )
    return replace(field, **_ATTRIBUTES.get(setting.name, {}))


LAUNCH_FIELDS: Final = tuple(
    _field(SETTINGS[name])
    for name in dict.fromkeys((*_PROMINENT, *sorted(SETTINGS, key=lambda it: [*Group].index(SETTINGS[it].about.group))))
    if SETTINGS[name].kind is not dict and name not in ("image", "running")
)
EDIT_FIELDS: Final = tuple(
    replace(
        field,
        kind=Kind.TEXT if field.kind is Kind.CHOICE and callable(field.choices) else field.kind,
        empty="",
        suggest=None,
        advanced=field.advanced and field.body not in _PROMINENT_IN_EDIT,
        replaces=field.kind is Kind.LIST and not field.undo,
        required=not field.advanced and field.kind is not Kind.CHECKBOX,
    )
    for field in LAUNCH_FIELDS
    if field.body in CHANGEABLE_SETTINGS and field.body not in _NOT_EDITED
)


def current_settings(scene: PageContext, values: Values) -> Values:
    """Return the values of `EDIT_FIELDS` for an existing VM. Raises `ConfigError` if there is no such VM."""
    vm = scene.snapshot.inventory.vms.get(values.get("name", ""))
    if vm is None or vm.spec is None:
        raise ConfigError(f"There is no VM {values.get('name', '')!r}")
    wanted = WantedVm.of(vm.spec)
    return {field.name: setting_text(SETTINGS[field.body], getattr(wanted, field.body)) for field in EDIT_FIELDS}


def setting_text(setting: DeclaredSetting, value: Any) -> str:
    if setting.unit is not None:
        return setting.unit.to_text(value)
    if isinstance(value, tuple):
        return ("," if setting.about.comma_separated else "\n").join(value)
    if isinstance(value, float):
        return f"{value:g}"
    return YES * value if isinstance(value, bool) else str(value)


def edit_body(body: dict[str, Any], _entry: Entry) -> dict[str, Any]:
    """Return the body of the request that changes a VM."""
    lists = (name for name, setting in SETTINGS.items() if setting.about.comma_separated and name in body)
    return body | {name: [item.strip() for item in body[name].split(",") if item] for name in lists}


def launch_body(body: dict[str, Any], entry: Entry) -> dict[str, Any]:
    """Return the body of the request that creates a VM."""
    body = edit_body(body, entry)
    options = CloudInitOptions(**{name: body.pop(name) for name in CLOUD_INIT_OPTIONS if name in body})
    seed = with_options(CloudInit(user_data=body["cloud_init"]) if "cloud_init" in body else None, options)
    return body | {"running": not entry.values["stopped"]} | ({"cloud_init": seed} if seed else {})
