"""The TOML or YAML file of VM descriptions that `plasma vm apply` reads.

::

    [vm.db1]
    image = "debian"
    memory = "4GiB"

    [vm.web1]
    image = "debian"
    after = ["db1"]

Errors are reported with their line number.
"""

import difflib
import json
import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.documents import load_yaml
from plasmacloud.base.units import parse_size
from plasmacloud.vmc.model.cloud_init import check_size, read_seed, read_ssh_keys, with_ssh_keys
from plasmacloud.vmc.model.configuration import Replicas, Vlan, WantedDisk, WantedNic, configuration_of
from plasmacloud.vmc.model.devices import Bus, Firmware, NicModel
from plasmacloud.vmc.model.hardware import HardwareVersion
from plasmacloud.vmc.model.network_names import NetworkName
from plasmacloud.vmc.model.records import MAX_PRIORITY, CloudInit, VmSpec
from plasmacloud.vmc.model.spec import WantedVm
from plasmacloud.vmc.service.vms import BadName, check_name

_MIB: Final = 1 << 20
_WORDS: Final = ("memory", "disk", "disks", "cloud_init", "ssh_keys")
"""The fields that have a different form in `WantedVm`."""
_PLACE: Final = re.compile(r"(.*) - at `\$(.*)`", re.DOTALL)


class DescribedDisk(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A further disk as described in a file. See `WantedDisk`."""

    size: str = ""
    image: str = ""
    bus: Bus = "virtio"
    attached: bool = True


class DescribedVm(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename="kebab"):
    """A VM as described in a file. Sizes are strings such as ``4GiB``."""

    image: str
    cpus: Annotated[int, msgspec.Meta(ge=1, le=1024)] = 1
    memory: str = "64MiB"
    disk: str = ""
    """If empty, the disk has the size of the image."""
    pool: str = "default"
    running: bool = True
    priority: Annotated[int, msgspec.Meta(ge=-MAX_PRIORITY, le=MAX_PRIORITY)] = 0
    after: tuple[str, ...] = ()
    spread: str = ""
    network: NetworkName = "none"
    screen: bool = False
    hardware: HardwareVersion | None = None
    cpu_model: str | None = None
    cloud_init: str = ""
    """A file or directory for `vmc.model.cloud_init.read_seed`, relative to the VM file."""
    ssh_keys: tuple[str, ...] = ()
    """Public keys, or files of them relative to the VM file."""
    replicas: Replicas | None = None
    disk_bus: Bus | None = None
    cdrom: str | None = None
    boot: tuple[str, ...] | None = None
    mac: str | None = None
    vlan: Vlan | None = None
    nic_model: NicModel | None = None
    firmware: Firmware | None = None
    tpm: bool | None = None
    watchdog: bool | None = None
    health_check: str | None = None
    tags: tuple[str, ...] | None = None
    disks: dict[str, DescribedDisk] | None = None
    nics: dict[str, WantedNic] | None = None

    def wanted(self, seed: CloudInit | None) -> WantedVm:
        """Convert to numeric sizes, rounding memory up to whole MiB. ``seed`` is the loaded ``cloud-init`` data."""
        fields = {name: getattr(self, name) for name in self.__struct_fields__ if name not in _WORDS}
        disk_bytes = parse_size(self.disk) if self.disk else 0
        memory_mib = -(-parse_size(self.memory) // _MIB)
        disks = {
            name: WantedDisk(
                size_bytes=parse_size(it.size) if it.size else 0, image=it.image, bus=it.bus, attached=it.attached
            )
            for name, it in (self.disks or {}).items()
        }
        fields["disks"] = None if self.disks is None else disks
        return WantedVm(memory_mib=memory_mib, disk_bytes=disk_bytes, cloud_init=seed, **fields)


_TABLES: Final[Mapping[str, type[msgspec.Struct]]] = {"disks": DescribedDisk, "nics": WantedNic}


def read_descriptions(text: str, file: str) -> Mapping[str, WantedVm]:
    """Parse a VM file. Return the VMs by name, each after its start dependencies. Raises `ConfigError`."""
    values = _parse(text, file)
    vms = values.get("vm") if isinstance(values, dict) else None
    others = [str(key) for key in values if key != "vm"] if isinstance(values, dict) else []
    if not isinstance(vms, dict) or others:
        what = f"unknown key {others[0]!r}" if others else "the file describes no VMs"
        raise ConfigError(
            f"{file}{_line_of(text, others[:1])}: {what}", hint="describe each VM in a table such as [vm.web1]"
        )
    described = {}
    for name, fields in vms.items():
        try:
            described[str(name)] = msgspec.convert(fields, DescribedVm)
        except msgspec.ValidationError as error:
            raise _explained(error, str(name), text, file) from error
        _check(str(name), described[str(name)], text, file)
    return {name: vm.wanted(_seed(name, vm, text, file)) for name, vm in _in_order(described, text, file).items()}


def describe(vm: WantedVm) -> dict[str, Any]:
    """Convert a VM to its file form, omitting cloud-init data and default values."""
    fields = {name: getattr(vm, name) for name in DescribedVm.__struct_fields__ if name not in _WORDS}
    for name, default in msgspec.structs.asdict(configuration_of(VmSpec(name="", uuid="", image=""))).items():
        fields[name] = None if getattr(vm, name) == default else getattr(vm, name)
    fields["cpu_model"] = vm.cpu_model or None
    fields["disks"] = {
        name: DescribedDisk(size=_exact_size(it.size_bytes), image=it.image, bus=it.bus, attached=it.attached)
        for name, it in (vm.disks or {}).items()
    } or None
    described = DescribedVm(memory=_exact_size(vm.memory_mib * _MIB), disk=_exact_size(vm.disk_bytes), **fields)
    plain: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(described))
    defaults = msgspec.json.decode(msgspec.json.encode(DescribedVm(image="")))
    return {key: value for key, value in plain.items() if value != defaults[key]}


def toml_value(value: object) -> str:
    """Format a value of `describe` for TOML, with tables inline. Their keys need no quotes."""
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{key} = {toml_value(each)}" for key, each in value.items()) + " }"
    return json.dumps(value, ensure_ascii=False)


def _exact_size(size_bytes: int) -> str:
    for unit in ("TiB", "GiB", "MiB", "GB", "MB", "B") if size_bytes else ():
        count, rest = divmod(size_bytes, parse_size(f"1{unit}"))
        if not rest:
            return f"{count}{unit}"
    return ""


def _parse(text: str, file: str) -> Any:
    if file.lower().endswith((".yaml", ".yml")):
        import yaml

        try:
            return load_yaml(text)
        except yaml.YAMLError as error:
            mark = getattr(error, "problem_mark", None)
            where = f":{mark.line + 1}" if mark is not None else ""
            raise ConfigError(f"{file}{where}: {getattr(error, 'problem', None) or error}") from error
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{file}: {error}") from error


def _explained(error: msgspec.ValidationError, name: str, text: str, file: str) -> ConfigError:
    """Convert a validation error into one with a line number and a spelling suggestion."""
    found = _PLACE.fullmatch(str(error))
    what, path = (found[1], found[2]) if found else (str(error), "")
    keys = [name, *re.findall(r"\.([\w-]+)", path)]
    hint = None
    if unknown := re.search(r"unknown field `(.*)`", what):
        known = [field.encode_name for field in msgspec.structs.fields(_TABLES.get(keys[-1], DescribedVm))]
        close = difflib.get_close_matches(unknown[1], known, n=1)
        hint = f"did you mean {close[0]!r}?" if close else f"the only keys known are {', '.join(known)}"
        what, keys = f"unknown key {unknown[1]!r}", [*keys, unknown[1]]
    elif missing := re.search(r"missing required field `(.*)`", what):
        what = f"{missing[1]!r} is missing"
    else:
        what = f"{keys[-1]}: {what[:1].lower()}{what[1:]}" if len(keys) > 1 else f"not a table: {what.lower()}"
    return ConfigError(f"{file}{_line_of(text, keys)}: {name}: {what}", hint=hint)


def _check(name: str, vm: DescribedVm, text: str, file: str) -> None:
    """Validate the constraints that the field types cannot express."""
    try:
        check_name(name)
    except BadName as error:
        raise ConfigError(f"{file}{_line_of(text, [name])}: {error}", hint=error.hint) from error
    sizes = {"memory": vm.memory, "disk": vm.disk} | {disk: it.size for disk, it in (vm.disks or {}).items()}
    for field, size in sizes.items():
        try:
            if size and parse_size(size) < _MIB:
                raise ConfigError(f"{field} must be at least 1MiB")
        except ConfigError as error:
            line = _line_of(text, [name, field])
            raise ConfigError(f"{file}{line}: {name}: {error}", hint=error.hint) from error
    if name in vm.after:
        raise ConfigError(f"{file}{_line_of(text, [name, 'after'])}: {name} cannot be started after itself")


def _seed(name: str, vm: DescribedVm, text: str, file: str) -> CloudInit | None:
    directory, key = Path(file).parent, "cloud-init"
    try:
        seed = read_seed(directory / Path(vm.cloud_init).expanduser()) if vm.cloud_init else None
        key = "ssh-keys"
        return check_size(with_ssh_keys(seed, read_ssh_keys(vm.ssh_keys, directory))) if vm.ssh_keys else seed
    except ConfigError as error:
        raise ConfigError(f"{file}{_line_of(text, [name, key])}: {name}: {error}", hint=error.hint) from error


def _line_of(text: str, keys: list[str]) -> str:
    """Return the line of a nested key as a suffix such as ``:7``, or "" if it cannot be found."""
    number = 0
    lines = text.split("\n")
    for key in keys:
        pattern = re.compile(rf"(^|[\s\[.,{{\"']){re.escape(key)}[\"']?\s*[\].=:]")
        number = next((at for at in range(number, len(lines)) if pattern.search(lines[at])), -1)
        if number < 0:
            return ""
    return f":{number + 1}" if keys else ""


def _in_order(described: Mapping[str, DescribedVm], text: str, file: str) -> dict[str, DescribedVm]:
    """Sort the VMs so that each follows its dependencies, otherwise in file order. Raises `ConfigError` on a cycle."""
    ordered: dict[str, DescribedVm] = {}

    def add(name: str, waiting: tuple[str, ...]) -> None:
        if name in waiting:
            circle = " after ".join((*waiting[waiting.index(name) :], name))
            raise ConfigError(f"{file}{_line_of(text, [name, 'after'])}: circular start order: {circle}")
        if name in described and name not in ordered:
            for first in described[name].after:
                add(first, (*waiting, name))
            ordered[name] = described[name]

    for name in described:
        add(name, ())
    return ordered
