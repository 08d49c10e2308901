"""The declaration of a form, and the translation of its values into an API request and a command line.

Nothing here decides whether a request is valid or permitted. The browser sends it to the public API, which does.
"""

import re
import shlex
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, Final
from urllib.parse import quote, urlencode

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.units import parse_bit_rate, parse_duration, parse_size
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.identity.projects import project_of, qualify
from plasmacloud.identity.records import EVERYWHERE

Values = Mapping[str, str]
"""The text in each field. A ticked checkbox is `YES`, and a list has one item on each line."""
YES: Final = "true"
ARGUMENT: Final = "ARGUMENT"
"""The `Field.option` of a positional argument."""
PROJECT: Final = "project"
"""The name of the field that selects the project of a new object."""


class Kind(Enum):
    """The kind of a field, which selects its control and the JSON type of its value."""

    FIXED = auto()  # given by the button that opens the form
    TEXT = auto()
    NUMBER = auto()
    DECIMAL = auto()
    BYTES = auto()
    MEBIBYTES = auto()
    SECONDS = auto()
    MEGABITS = auto()  # per second
    CHOICE = auto()
    CHECKBOX = auto()
    LIST = auto()
    PARAGRAPHS = auto()  # text with line breaks
    DOCUMENT = auto()  # the command names a file with this content
    PASSWORD = auto()
    FILE = auto()


_QUANTITIES: Final = (Kind.NUMBER, Kind.DECIMAL, Kind.BYTES, Kind.MEBIBYTES, Kind.SECONDS, Kind.MEGABITS)


class Target(Enum):
    """What the user needs a form's action on, for the form to be offered."""

    OBJECT = auto()  # the object in the first field
    NEW_OBJECT = auto()  # the chosen project or, without one, any project
    PROJECT = auto()  # the project in the field `PROJECT`
    CLUSTER = auto()
    ACCOUNT = auto()  # nothing, but the user must be signed in


@dataclass(frozen=True)
class Field:
    """One value of a form, with its place in the command (``option``) and in the request (``body`` or ``query``)."""

    name: str
    label: str = ""
    kind: Kind = Kind.TEXT
    option: str = ""
    undo: str = ""
    """The option that clears a checkbox or removes an item from a list."""
    body: str = ""
    query: str = ""
    required: bool = False
    default: str = ""
    suggest: Callable[[PageContext, Values], str] | None = None
    """Returns the initial value in a dialog, where that depends on the project."""
    help: str = ""
    choices: Callable[[PageContext, Values], Iterable[str]] | tuple[str, ...] = ()
    """The choices of a `Kind.CHOICE`, or suggestions for a text field."""
    source: str = ""
    """An API path from which the browser loads the choices."""
    empty: str = ""
    """What an empty value means, as a placeholder."""
    in_project: bool = False
    """Whether the value is the name of an object in a project, which becomes its full name."""
    segments: int = 1
    """How many segments of the route's path the value fills."""
    replaces: bool = False
    """Whether the options of a list replace all its items. The value ``none`` then empties it."""
    has_commas: bool = False
    """Whether an item of a list may contain commas, which otherwise separate items like line breaks."""
    advanced: bool = False
    """Whether the field is folded away, under the heading ``group``."""
    group: str = ""
    checklist: bool = False
    """Whether a list is entered by ticking some of its choices."""
    destructive: bool = False
    """Whether ticking this checkbox can lose data, so that the user has to type the name."""


class ApiRequest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request for the browser to send. For a form with a file, the body is that file."""

    method: str
    path: str
    body: str = ""
    headers: dict[str, str] = {}


@dataclass(frozen=True, kw_only=True)
class Form:
    """A job that the console offers. The texts and ``route`` are format strings over the values."""

    command: str
    """The words after ``plasma``, which also identify the form."""
    button: str
    title: str
    action: str
    target: Target = Target.OBJECT
    route: str
    fields: tuple[Field, ...] = ()
    done: str
    about: str = ""
    warning: str = ""
    """What is lost. A form with a warning always asks first."""
    destroys_vm_data: bool = False
    """Whether the API refuses this if the VM in the first field has deletion protection."""
    retype: str = ""
    """The field whose value the user has to type in order to confirm."""
    current: Callable[[PageContext, Values], Values] | None = None
    """Return the values of the object that the form edits. Only those that the user changes are then sent."""
    by_item: bool = False
    """Whether the route takes the changes to lists as ``add`` and ``remove`` (see `plasmacloud.base.patches`)."""
    body: Callable[[dict[str, Any], "Entry"], object] | None = None
    """Builds the request's body from what the fields put into it, where that is not the body already."""
    headers: Mapping[str, str] = field(default_factory=dict)
    preview: str = ""
    """An API path whose ``summary`` says what the request would do. The dialog shows it as the values change."""
    outlook: Callable[[PageContext, Values], Iterable[str]] | None = None
    """Returns sentences about what the request would do, for a form whose fields do not change that."""
    then: str = ""
    """The page to open afterwards."""
    secret: str = ""
    """The field of the response that is shown to the user, once."""

    def is_offered(self, scene: PageContext, values: Values) -> bool:
        """Return whether the user's role allows this form. The API checks again, on the final values."""
        match self.target:
            case Target.OBJECT if name := values.get(self.fields[0].name):
                return scene.may(self.action, name)
            case Target.OBJECT | Target.NEW_OBJECT if scene.project:
                return scene.may_in(self.action, scene.project)
            case Target.OBJECT | Target.NEW_OBJECT:
                return bool(scene.projects(self.action))
            case Target.PROJECT:
                return scene.may_in(self.action, values.get(PROJECT, EVERYWHERE))
            case Target.CLUSTER:
                return scene.may_in(self.action, EVERYWHERE)
            case Target.ACCOUNT:
                return scene.directory is not None and not scene.reads_only


class Entry:
    """A form with the values that the user has entered. ``before`` are those that an edit form was opened with."""

    def __init__(self, form: Form, scene: PageContext, values: Values, before: Values | None = None) -> None:
        self.form, self.scene = form, scene
        self.before = before or {}
        self.values = {each.name: _clean(each, values.get(each.name, "")) for each in form.fields}
        existing = [self.values[each.name] for each in form.fields if each.in_project and each.kind is Kind.FIXED]
        project = project_of(existing[0]) if existing else self.values.get(PROJECT) or scene.home_project
        for each in form.fields:
            if each.in_project and each.kind is not Kind.FIXED:
                self.values[each.name] = qualify(self.values[each.name], project)

    def format(self, text: str) -> str:
        """Fill the values into one of the form's texts."""
        return text.format_map(self.values)

    def url(self, template: str) -> str:
        """Fill the values into a path."""
        return template.format_map({name: quote(value, safe="@/") for name, value in self.values.items()})

    def command(self) -> str:
        """Return the equivalent command. It contains no password, and placeholders for what is still missing."""
        arguments: list[str] = []
        options: list[str] = []
        for each in self.form.fields:
            value = self.values[each.name]
            if each.option == ARGUMENT:
                arguments += value.splitlines() or ([each.name.upper()] if _is_needed(each) else [])
            elif each.option and (self._is_set(each) or (each.required and not value)):
                options += self._options(each, value)
        dashes = ["--"] if any(word.startswith("-") for word in arguments) else []
        words = [*options, *dashes, *arguments] if dashes else [*arguments, *options]
        return f"plasma {self.form.command} {shlex.join(words)}".rstrip()

    def request(self) -> ApiRequest:
        """Return the API request. Raises `ConfigError` if a value is missing or cannot be converted to its type."""
        body: dict[str, Any] = {}
        query: dict[str, str] = {}
        method, path = self.form.route.split()
        for each in self.form.fields:
            value = self.values[each.name]
            if _is_needed(each) and not value:
                raise ConfigError(f"{each.label or each.name.capitalize()} is required")
            parts = value.split("/")
            if f"{{{each.name}}}" in path and (len(parts) != each.segments or {".", ".."} & set(parts)):
                # The browser would send the request to another route.
                raise ConfigError(f"{value!r} is not a valid name")
            if each.body and each.kind is Kind.LIST and self.form.by_item:
                for part, items in zip(("add", "remove"), self._difference(each), strict=True):
                    if items:
                        body.setdefault(part, {})[each.body] = items
            elif each.body and self._is_set(each):
                body[each.body] = self._json(each)
            if each.query and value:
                query[each.query] = value
        path = self.url(path) + (("&" if "?" in path else "?") + urlencode(query) if query else "")
        content = self.form.body(body, self) if self.form.body is not None else body
        has_body = self.form.body is not None or any(each.body for each in self.form.fields)
        text = msgspec.json.encode(content).decode() if has_body else ""
        return ApiRequest(method=method, path=path, body=text, headers=dict(self.form.headers))

    def _is_set(self, each: Field) -> bool:
        value = self.values[each.name]
        if each.kind in _QUANTITIES and not value and not each.empty:  # An empty value has no meaning here.
            return False
        return value != _clean(each, self.before.get(each.name, "")) if self.form.current is not None else bool(value)

    def _difference(self, each: Field) -> tuple[list[str], list[str]]:
        """Return the items that the user has added to a list, and those that they have removed."""
        now, before = self.values[each.name].splitlines(), self.before.get(each.name, "").splitlines()
        return [item for item in now if item not in before], [item for item in before if item not in now]

    def _options(self, each: Field, value: str) -> list[str]:
        match each.kind:
            case Kind.CHECKBOX:
                return [each.option if value else each.undo]
            case Kind.LIST if each.replaces:
                return [word for item in value.splitlines() or ["none"] for word in (each.option, item)]
            case Kind.LIST if value or self.before:
                added, removed = self._difference(each)
                pairs = [*((each.option, item) for item in added), *((each.undo, item) for item in removed)]
                return [word for pair in pairs for word in pair]
            case Kind.DOCUMENT | Kind.PASSWORD:
                return [each.option, "FILE"]
            case _:
                return [each.option, value or (each.name.upper() if each.required else each.empty)]

    def _json(self, each: Field) -> object:
        value = self.values[each.name]
        try:
            match each.kind:
                case _ if each.kind in _QUANTITIES and not value:
                    return None
                case Kind.NUMBER if not value.removeprefix("-").isdecimal():
                    raise ConfigError(f"{value!r} is not a whole number")
                case Kind.NUMBER:
                    return int(value[:20])
                case Kind.BYTES:
                    return parse_size(value)
                case Kind.MEBIBYTES:
                    return -(-parse_size(value) >> 20)  # rounded up, as in the CLI
                case Kind.DECIMAL if not re.fullmatch(r"[0-9]{0,12}\.?[0-9]{1,12}", value):
                    raise ConfigError(f"{value!r} is not a number", hint="write it like 2 or 0.5")
                case Kind.DECIMAL:
                    return float(value)
                case Kind.MEGABITS:
                    return parse_bit_rate(value)
                case Kind.SECONDS:
                    return parse_duration(value)
                case Kind.CHECKBOX:
                    return bool(value)
                case Kind.LIST if self.form.current is not None and not each.replaces:  # keep concurrent changes
                    added, removed = self._difference(each)
                    now = self.form.current(self.scene, self.values)[each.name].splitlines()
                    return [item for item in dict.fromkeys([*now, *added]) if item not in removed]
                case Kind.LIST:
                    return value.splitlines()
                case _:
                    return value
        except ConfigError as error:
            raise ConfigError(f"{each.label}: {error}", hint=error.hint) from None


def _is_needed(each: Field) -> bool:
    return each.required or each.kind is Kind.FIXED


def _clean(each: Field, value: str) -> str:
    if each.kind in _QUANTITIES and value.strip() == each.empty:
        return ""
    if each.kind is Kind.LIST:
        items = value if each.has_commas else value.replace(",", "\n")  # Pages show lists with commas.
        return "\n".join(filter(None, map(str.strip, items.splitlines())))
    if each.kind is Kind.PARAGRAPHS:
        return value.replace("\r\n", "\n").strip()
    return value if each.kind in (Kind.PASSWORD, Kind.DOCUMENT) else value.strip()


PURGE: Final = Field("purge", "Purge: delete it permanently instead", Kind.CHECKBOX, "--purge", query="purge")


def subject(name: str = "name", *, in_project: bool = True) -> Field:
    """Return the field for the existing object that a form acts on."""
    return Field(name, kind=Kind.FIXED, option=ARGUMENT, in_project=in_project)


def project_field(action: str) -> Field:
    """Return the field that selects the project of a new object, among those where the user may create it."""
    return Field(PROJECT, "Project", Kind.CHOICE, choices=lambda scene, _values: scene.projects(action))


def size_text(size_bytes: int) -> str:
    """Format a size so that `parse_size` returns exactly the same number."""
    for unit, shift in (("GiB", 30), ("MiB", 20), ("KiB", 10)):
        if size_bytes and size_bytes % (1 << shift) == 0:
            return f"{size_bytes >> shift}{unit}"
    return str(size_bytes)
