"""The TOML or YAML file of VM descriptions that `plasma vm apply` reads.

::

    [vm.db1]
    image = "debian"
    memory = "4GiB"

    [vm.web1]
    image = "debian"
    after = ["db1"]

A syntax error names its line, and any other error names the VM and the key.
"""

import contextlib
import functools
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final, get_args, get_origin

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.documents import load_yaml
from plasmacloud.base.files.toml_file import parse_toml
from plasmacloud.base.validation import InvalidValue, convert
from plasmacloud.vmc.model.cloud_init import check_size, has_other_files, read_seed, read_ssh_keys
from plasmacloud.vmc.model.cloud_init_options import CLOUD_INIT_OPTIONS, CloudInitOptions, with_options
from plasmacloud.vmc.model.declarations import DeclaredSetting, Unit, unwrap
from plasmacloud.vmc.model.devices import Bus
from plasmacloud.vmc.model.guest_login import check_password_hash
from plasmacloud.vmc.model.records import CloudInit
from plasmacloud.vmc.model.settings import SETTINGS, WantedDisk, WantedNic
from plasmacloud.vmc.model.spec import WantedVm, default_value
from plasmacloud.vmc.service.vms import BadName, check_name

_YAML_BOOLEANS: Final = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}


class DescribedDisk(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A further disk as described in a file. See `WantedDisk`."""

    size: str = ""
    image: str = ""
    bus: Bus = "virtio"
    attached: bool = True
    drive_class: str | None = msgspec.field(default=None, name="class")


def _file_field(setting: DeclaredSetting) -> tuple[str, Any, Any]:
    """Return the name, the type and the default that a setting has in a file."""
    if setting.unit is not None or setting.kind is CloudInit:
        return setting.identifier, str | None if setting.default is None else str, None
    annotation = dict[str, DescribedDisk] | None if setting.name == "disks" else setting.annotation
    return setting.identifier, annotation, setting.default


DescribedVm: Final = msgspec.defstruct(
    "DescribedVm",
    [_file_field(setting) for setting in SETTINGS.values()],
    kw_only=True,
    forbid_unknown_fields=True,
    rename="kebab",
)
"""A VM as described in a file. Quantities are strings such as ``4GiB``, and paths are relative to the file."""
_TABLES: Final[Mapping[str, type[msgspec.Struct]]] = {"disks": DescribedDisk, "nics": WantedNic}
_DISK_KEYS: Final = {"size_bytes": "size", "drive_class": "class"}
"""The fields of `WantedDisk` that have another name in a file."""


class Descriptions(dict[str, WantedVm]):
    """The VMs of a file by name. It remembers which keys the file has spelled out."""

    def __init__(self, vms: Mapping[str, WantedVm], tables: Mapping[str, Any]) -> None:
        super().__init__(vms)
        self._tables = tables

    def resets(self, name: str, changes: Mapping[str, tuple[Any, Any]]) -> list[str]:
        """Return the keys that change only because the file omits them. ``changes`` is from the VM's `Step`."""
        table, keys = self._tables[name], []
        for field, (before, after) in changes.items():
            key = SETTINGS[field].key
            if field in _TABLES:
                keys += [f"{key}.{path}" for path in _device_resets(table.get(key) or {}, before, after)]
            elif key not in table and SETTINGS[field].default is not None:
                keys.append(key)
        return keys

    def omitted_cloud_init(self, name: str, changes: Mapping[str, tuple[Any, Any]]) -> list[str]:
        """Return the omitted keys whose stored values, if there are any, go with replaced cloud-init data."""
        is_replaced = "cloud_init" in changes and changes["cloud_init"][0]
        keys = (SETTINGS[field].key for field in ("cloud_init", *CLOUD_INIT_OPTIONS))
        return [key for key in keys if is_replaced and key not in self._tables[name]]


def _device_resets(table: Mapping[str, Any], before: Mapping[str, Any], after: Mapping[str, Any]) -> Iterator[str]:
    for name, device in before.items():
        if name in table:
            for key, value in msgspec.structs.asdict(device).items():
                if _DISK_KEYS.get(key, key) not in table[name] and value != getattr(after[name], key):
                    yield f"{name}.{key}"
        elif after.get(name) != device:
            yield name


def read_descriptions(text: str, file: str) -> Descriptions:
    """Parse a VM file. Return the VMs by name, each after its start dependencies. Raises `ConfigError`."""
    values = _parse(text, file)
    vms = values.get("vm") if isinstance(values, dict) else None
    others = [str(key) for key in values if key != "vm"] if isinstance(values, dict) else []
    if not isinstance(vms, dict) or others:
        what = f"unknown key {others[0]!r}" if others else "the file describes no VMs"
        raise ConfigError(f"{file}: {what}", hint="describe each VM in a table such as [vm.web1]")
    wanted = {}
    for name, table in vms.items():
        try:
            described = convert(_from_text(table, DescribedVm) if _is_yaml(file) else table, DescribedVm)
        except InvalidValue as error:
            raise ConfigError(f"{file}: {name}: {error}", hint=error.hint) from None
        wanted[name] = _wanted(name, described, file)
    return Descriptions(_in_order(wanted, file), vms)


def read_setting(setting: DeclaredSetting, text: str) -> Any:
    """Parse one value as in a YAML file, but accept a list without brackets. Raises `ConfigError`.

    The settings that name files need `read_descriptions`.
    """
    value: Any = text
    if setting.kind is dict or (setting.kind is tuple and text.startswith("[")):
        value = _parse(text, "value.yaml")
    elif setting.kind is tuple:
        value = [item.strip() for item in text.split(",") if item.strip()]
    annotation = _field_types(DescribedVm)[setting.key]
    value = convert(_from_text(value, annotation), annotation)
    return setting.validate(setting.parse(value, setting.key) if setting.unit else value)


def describe(vm: WantedVm) -> dict[str, Any]:
    """Convert a VM to its file form, omitting cloud-init data and default values."""
    table = {}
    for setting in SETTINGS.values():
        value: Any = getattr(vm, setting.name, None)
        if setting.kind is CloudInit or value in (None, "", default_value(setting)):
            continue
        if setting.name == "disks":
            value = {
                name: DescribedDisk(
                    size=Unit.BYTES.to_text(it.size_bytes),
                    image=it.image,
                    bus=it.bus,
                    attached=it.attached,
                    drive_class=it.drive_class,
                )
                for name, it in value.items()
            }
        table[setting.key] = setting.unit.to_text(value) if setting.unit else value
    return msgspec.json.decode(msgspec.json.encode(table), type=dict[str, Any])


def describe_seed(seed: CloudInit, directory: Path) -> dict[str, Any]:
    """Convert cloud-init data whose files are in ``directory`` to its file form."""
    values = {
        "cloud_init": str(directory),
        "ssh_keys": seed.ssh_keys,
        "guest_user": seed.user,
        "guest_password": seed.password_hash,
    }
    return {SETTINGS[field].key: value for field, value in values.items() if value}


def keys_of_seed(seed: CloudInit) -> set[str]:
    """Return the keys that a file needs in order to describe this cloud-init data."""
    has_files = has_other_files(seed, CloudInit(user_data=""))
    return {key for key in describe_seed(seed, Path()) if has_files or key != SETTINGS["cloud_init"].key}


def _is_yaml(file: str) -> bool:
    return file.lower().endswith((".yaml", ".yml"))


@functools.cache
def _field_types(struct: Any) -> dict[str, Any]:
    return {field.encode_name: field.type for field in msgspec.structs.fields(struct)}


def _from_text(value: Any, annotation: Any) -> Any:
    """Convert YAML scalars where a number or a Boolean is expected. All others stay as the user has written them."""
    kind = unwrap(annotation)[0]
    if isinstance(value, dict) and get_origin(kind) is dict:
        return {key: _from_text(item, get_args(kind)[1]) for key, item in value.items()}
    if isinstance(value, dict) and hasattr(kind, "__struct_fields__"):
        return {key: _from_text(item, _field_types(kind).get(key)) for key, item in value.items()}
    if isinstance(value, str) and kind is bool:
        return _YAML_BOOLEANS.get(value.lower(), value)
    if isinstance(value, str) and kind is int:
        for base in (10, 0):  # A leading zero does not select base 8, but 0x selects base 16.
            with contextlib.suppress(ValueError):
                return int(value, base)
    if isinstance(value, str) and kind is float:
        with contextlib.suppress(ValueError):
            return float(value)
    return value


def _parse(text: str, file: str) -> Any:
    if _is_yaml(file):
        import yaml

        try:
            return load_yaml(text, keep_text=True)
        except yaml.YAMLError as error:
            mark = getattr(error, "problem_mark", None)
            where = f":{mark.line + 1}" if mark is not None else ""
            raise ConfigError(f"{file}{where}: {getattr(error, 'problem', None) or error}") from error
    return parse_toml(text, file)


def _wanted(name: str, described: msgspec.Struct, file: str) -> WantedVm:
    """Validate a description, parse its quantities and read the files that it names."""
    try:
        check_name(name)
    except BadName as error:
        raise ConfigError(f"{file}: {error}", hint=error.hint) from error

    @contextlib.contextmanager
    def located(*keys: str) -> Iterator[None]:
        try:
            yield
        except ConfigError as error:
            raise ConfigError(": ".join((file, name, *keys, str(error))), hint=error.hint) from error

    def disk(disk_name: str, given: DescribedDisk) -> WantedDisk:
        with located("disks", disk_name):
            size_bytes = Unit.BYTES.parse(given.size, disk_name)
        return WantedDisk(
            size_bytes=size_bytes,
            image=given.image,
            bus=given.bus,
            attached=given.attached,
            drive_class=given.drive_class,
        )

    values: dict[str, Any] = {}
    for setting in SETTINGS.values():
        if (value := getattr(described, setting.identifier)) is None:
            continue
        if setting.name == "disks":
            value = {disk_name: disk(disk_name, given) for disk_name, given in value.items()}
        with located(setting.key):
            values[setting.name] = _convert(setting, value, Path(file).parent)
    if name in values["after"]:
        raise ConfigError(f"{file}: {name} cannot be started after itself")
    options = CloudInitOptions(**{option: values.pop(option) for option in CLOUD_INIT_OPTIONS if option in values})
    with located():
        seed = with_options(values.pop("cloud_init", None), options)
        if seed is None and options.ssh_keys == ():  # The file has lost its last key.
            seed = CloudInit(user_data="")
        return WantedVm(**values, cloud_init=None if seed is None else check_size(seed))


def _convert(setting: DeclaredSetting, value: Any, directory: Path) -> Any:
    if setting.name == "cloud_init":
        return read_seed(directory / Path(value).expanduser()) if value else None
    if setting.name == "guest_password":  # A password would get a new salt, and so be a change, at each `apply`.
        return check_password_hash(value)
    if setting.name == "ssh_keys":
        return read_ssh_keys(value, directory)
    return setting.validate(setting.parse(value, setting.key) if setting.unit else value)


def _in_order(described: Mapping[str, WantedVm], file: str) -> dict[str, WantedVm]:
    """Sort the VMs so that each follows its dependencies, otherwise in file order. Raises `ConfigError` on a cycle."""
    ordered: dict[str, WantedVm] = {}

    def add(name: str, waiting: tuple[str, ...]) -> None:
        if name in waiting:
            circle = " after ".join((*waiting[waiting.index(name) :], name))
            raise ConfigError(f"{file}: circular start order: {circle}")
        if name in described and name not in ordered:
            for first in described[name].after:
                add(first, (*waiting, name))
            ordered[name] = described[name]

    for name in described:
        add(name, ())
    return ordered
