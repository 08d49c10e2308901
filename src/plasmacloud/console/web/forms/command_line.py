"""Translates a line from the command bar into a page to show, or into the values of the form for that command."""

import shlex
from collections.abc import Iterator, Mapping
from typing import Final
from urllib.parse import quote

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.console.web.forms.catalog import FORMS
from plasmacloud.console.web.forms.model import ARGUMENT, YES, Entry, Field, Form, Kind
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.identity.projects import qualify

_PAGES: Final[Mapping[str, str]] = {
    "": "/",
    "status": "/",
    **dict.fromkeys(("vm list", "vm show", "vm console", "vm screen"), "/vms"),
    "trash list": "/vms",
    **dict.fromkeys(("host list", "host show", "host what-if"), "/hosts"),
    **dict.fromkeys(("network list", "network status"), "/networks"),
    "image list": "/images",
    **dict.fromkeys(("task list", "task history"), "/activity"),
    "backup status": "/backups",
}
_TYPED: Final = (Kind.PASSWORD, Kind.DOCUMENT, Kind.FILE)


def parse_command(line: str, scene: PageContext) -> str | Entry:
    """Return the path of a page, or a form with its values. Raises `ConfigError` with a message for the user."""
    with reported_as(ConfigError, "Cannot parse the command", ValueError):
        words = shlex.split(line)
    words = words[1:] if words[:1] == ["plasma"] else words
    for length in (4, 3, 2):
        if (form := FORMS.get(" ".join(words[:length]))) is not None:
            try:
                return _entry(form, words[length:], scene)
            except ConfigError as error:
                raise ConfigError(str(error), hint=f"See `plasma {form.command} --help`") from None
    page, names = _PAGES.get(" ".join(words[:2])), words[2:]
    if page is not None and not names:
        return page
    if words[:2] == ["task", "show"] and len(names) == 1 and names[0].isalnum():
        return f"/tasks/{quote(names[0])}"
    if page in ("/vms", "/hosts") and len(names) == 1 and not names[0].startswith("-"):
        tab = "/console" if words[1] in ("console", "screen") else ""
        return f"{page}/{quote(qualify(names[0], scene.project) if page == '/vms' else names[0], safe='@')}{tab}"
    raise ConfigError(f"`plasma {shlex.join(words)}` is not available in the console", hint="Run it in a terminal")


def needs_dialog(entry: Entry) -> bool:
    """Return whether a command cannot run straight from the bar: it asks first, or has a file or a secret."""
    form = entry.form
    typed = any(each.kind in _TYPED and not (each.advanced or each.group) for each in form.fields)
    return entry.asks_first or typed or bool(form.secret)


def _entry(form: Form, words: list[str], scene: PageContext) -> Entry:
    arguments, options = _split(form, iter(words))
    values: dict[str, str] = {}
    for each in (each for each in form.fields if each.option == ARGUMENT):
        taken = len(arguments) if each.kind is Kind.LIST else 1
        value, arguments = "\n".join(arguments[:taken]), arguments[taken:]
        if not value and (each.required or each.kind is Kind.FIXED):
            raise ConfigError(f"Missing argument {each.name.upper()}")
        values[each.name] = qualify(value, scene.project) if each.in_project and each.kind is Kind.FIXED else value
    if arguments:
        raise ConfigError(f"Unexpected argument {arguments[0]!r}")
    before = form.current(scene, values) if form.current is not None else {}
    values = {**before, **values}
    seen = set()
    for each, adds, value in options:
        if each.replaces and each.name not in seen:
            values[each.name] = ""
        if each.kind is Kind.LIST:
            items = [item for item in values.get(each.name, "").splitlines() if item != value]
            value = "\n".join([*items, value] if adds else items)
        elif each.name in seen:
            raise ConfigError(f"The console supports only one {each.option}")
        seen.add(each.name)
        values[each.name] = qualify(value, scene.project) if each.in_project and each.kind is Kind.FIXED else value
    return Entry(form, scene, values, before)


def _split(form: Form, words: Iterator[str]) -> tuple[list[str], list[tuple[Field, bool, str]]]:
    """Return the arguments, and for each option its field, whether it sets rather than undoes, and its value."""
    known = {flag: each for each in form.fields if each.kind not in _TYPED for flag in (each.option, each.undo)}
    arguments, options = [], []
    for word in words:
        flag, has_value, value = word.partition("=")
        if word == "--":
            arguments += list(words)
        elif not word.startswith("-"):
            arguments.append(word)
        elif (each := known.get(flag)) is None:
            raise ConfigError(f"The console does not support {flag}")
        elif each.kind is Kind.CHECKBOX:
            if has_value:
                raise ConfigError(f"{flag} takes no value")
            options.append((each, True, YES if flag == each.option else ""))
        elif (given := value if has_value else next(words, None)) is None:
            raise ConfigError(f"{flag} needs a value")
        else:
            options.append((each, flag == each.option, given))
    return arguments, options
