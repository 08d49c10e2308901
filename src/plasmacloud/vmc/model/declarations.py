"""The annotation that declares a VM setting, and what the interfaces read from it. `settings` has the settings."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass
from enum import Enum
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.units import parse_bit_rate, parse_duration, parse_size
from plasmacloud.base.validation import InvalidValue, convert

_MIB: Final = 1 << 20
_SECTOR: Final = 512


class Unit(Enum):
    """The unit of a numeric setting, as the suffix of its name. People write such a value as text: 4GiB or 5m."""

    BYTES = "_bytes"
    MEBIBYTES = "_mib"
    SECONDS = "_s"
    MEGABITS = "_mbit"  # per second

    def parse(self, text: str, key: str) -> Any:
        """Convert text to a number, rounding up to whole MiB if that is the unit. Raises `ConfigError`."""
        if self is Unit.SECONDS:
            return 0.0 if text == "0" else parse_duration(text)
        if self is Unit.MEGABITS:
            return parse_bit_rate(text)
        if self is Unit.BYTES and not text:
            return 0
        size_bytes = parse_size(text)
        # A small number usually lacks its unit. But a tiny image gives a disk such a size, which an export states.
        is_exported = self is Unit.BYTES and not size_bytes % _SECTOR and text == self.to_text(size_bytes)
        if size_bytes < _MIB and not is_exported:
            raise ConfigError(f"{key} must be at least 1MiB")
        return size_bytes if self is Unit.BYTES else -(-size_bytes // _MIB)

    def to_text(self, value: float) -> str:
        """Return the text that `parse` converts to this value."""
        if self is Unit.SECONDS:
            for unit, seconds in (("h", 3600), ("m", 60)):
                if value and not value % seconds:
                    return f"{value / seconds:.0f}{unit}"
            return f"{value:f}".rstrip("0").rstrip(".") + "s"
        if self is Unit.MEGABITS:
            return f"{value:.0f}Mbit" if value % 1000 else f"{value / 1000:.0f}Gbit" if value else "0"
        size_bytes = int(value) * (_MIB if self is Unit.MEBIBYTES else 1)
        for unit in ("TiB", "GiB", "MiB", "GB", "MB", "B") if size_bytes else ():
            count, rest = divmod(size_bytes, parse_size(f"1{unit}"))
            if not rest:
                return f"{count}{unit}"
        return "0" if self is Unit.MEBIBYTES else ""


class Group(Enum):
    """The headings under which ``--help``, the console and the reference list the settings, in their order."""

    GENERAL = "General"
    CLOUD_INIT = "Login and cloud-init"
    DISKS = "Disks and CDs"
    NETWORK = "Network"
    HARDWARE = "Hardware"
    AVAILABILITY = "Placement and availability"


@dataclass(frozen=True)
class Setting:
    """Annotates a struct field as a VM setting. The field itself gives the name, the type and the bounds."""

    label: str
    help: str
    group: Group = Group.GENERAL
    _: KW_ONLY
    default_text: str = ""
    """What a new VM gets, where the default value does not say so."""
    restart: bool = False
    """Whether a running guest gets a new value only at its next start."""
    immutable: bool = False
    check: Callable[[Any], Any] | None = None
    """Returns the normalised form of a value, or raises `ConfigError`."""
    flag: str = ""
    """The command-line option, if it differs from the key in spec files."""
    metavar: str | None = None
    comma_separated: bool = False
    """Whether a list is given as one value, instead of by repeating its option."""
    secret: bool = False
    see: str = ""
    """The page of the manual with the details, relative to the reference."""


@dataclass(frozen=True, kw_only=True)
class DeclaredSetting:
    """A field with its `Setting`. ``name`` is its name in the API."""

    name: str
    about: Setting
    annotation: Any
    default: Any
    """None if an existing VM keeps its value when the setting is omitted, and ``NODEFAULT`` if it is required."""

    @property
    def unit(self) -> Unit | None:
        return next((unit for unit in Unit if self.name.endswith(unit.value)), None)

    @property
    def key(self) -> str:
        """The name in spec files."""
        return self.name.removesuffix(self.unit.value if self.unit else "").replace("_", "-")

    @property
    def identifier(self) -> str:
        """The key as a Python identifier."""
        return self.key.replace("-", "_")

    @property
    def flag(self) -> str:
        return self.about.flag or f"--{self.key}"

    @property
    def kind(self) -> Any:
        """The class of the values, such as `int` or `tuple`."""
        bare = unwrap(self.annotation)[0]
        return str if self.choices else get_origin(bare) or bare

    @property
    def choices(self) -> tuple[str, ...]:
        bare = unwrap(self.annotation)[0]
        return get_args(bare) if get_origin(bare) is Literal else ()

    @property
    def bounds(self) -> tuple[Any, Any]:
        """The lowest and the highest value, each of which may be None."""
        constraints = unwrap(self.annotation)[1]
        return constraints.ge, constraints.le

    def parse(self, text: str, key: str) -> Any:
        """Convert the text of a setting that has a unit. Raises `ConfigError`."""
        assert self.unit is not None
        is_off = self.unit is Unit.MEBIBYTES and self.bounds[0] == 0 and not parse_size(text)
        return 0 if is_off else self.unit.parse(text, key)

    def validate(self, value: Any) -> Any:
        """Return the normalised value. Raises `ConfigError`."""
        try:
            value = convert(value, self.annotation, self.name)
        except InvalidValue as error:
            field = self.key + error.field.removeprefix(self.name)
            raise InvalidValue(field, error.rule, hint=error.hint) from None
        return value if value is None or self.about.check is None else self.about.check(value)


def unwrap(annotation: Any) -> tuple[Any, msgspec.Meta]:
    """Return a type without ``Annotated`` and ``| None``, and its constraints."""
    constraints = msgspec.Meta()
    while get_origin(annotation) in (Annotated, Union, UnionType):
        annotation, *extras = (part for part in get_args(annotation) if part is not NoneType)
        constraints = next((extra for extra in extras if isinstance(extra, msgspec.Meta)), constraints)
    return annotation, constraints


def declared_in(struct: type[msgspec.Struct]) -> dict[str, DeclaredSetting]:
    """Return the settings that a struct declares itself, by name. Each of its fields must have a `Setting`."""
    defaults = {field.name: field.default for field in msgspec.structs.fields(struct)}
    settings = {}
    for name, annotation in struct.__annotations__.items():
        (about,) = (extra for extra in get_args(annotation) if isinstance(extra, Setting))
        settings[name] = DeclaredSetting(name=name, about=about, annotation=annotation, default=defaults[name])
    return settings


def optional_fields(settings: Iterable[DeclaredSetting]) -> list[tuple[str, Any, None]]:
    """Return the fields for `msgspec.defstruct` with which each of the settings may be omitted."""
    fields = []
    for setting in settings:
        inner, *extras = get_args(setting.annotation)
        constraints = [extra for extra in extras if not isinstance(extra, Setting)]
        annotation: Any = Annotated[inner, *constraints] if constraints else inner
        fields.append((setting.name, annotation | None, None))
    return fields


def given_values(struct: msgspec.Struct, settings: Mapping[str, DeclaredSetting]) -> dict[str, Any]:
    """Return a struct's values for these settings, without those that it lacks or that are None."""
    return {name: value for name in settings if (value := getattr(struct, name, None)) is not None}
