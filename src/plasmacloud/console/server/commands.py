"""Translate a line from the command bar into a page to show or an API call to make.

The commands are those of `plasma`. For a command that a browser cannot run, the reply refers the user to a terminal.
"""

import shlex
from collections.abc import Callable, Mapping
from typing import Any, Final
from urllib.parse import quote, urlencode

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.units import parse_size

_WAIT: Final = "30s"
_VERBS: Final = ("start", "stop", "restart", "pause", "resume", "migrate")
_MIB: Final = 1 << 20
_NOBODY: Final = "anonymous console user"
"""The operator name used without sign-in. With sign-in, the API substitutes the caller's name."""


class Reply(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The result of parsing a command: a ``page`` to open, an API call (``method``, ``path``), or an error
    (``says``).
    """

    page: str = ""
    method: str = ""
    path: str = ""
    body: str = ""
    headers: dict[str, str] = {}
    says: str = ""


class _Words(msgspec.Struct, frozen=True):
    names: tuple[str, ...]
    options: Mapping[str, str]


class _ParseError(Exception):
    pass


def parse_command(line: str) -> Reply:
    """Parse a command line, with or without the leading ``plasma``."""
    try:
        words = shlex.split(line)
    except ValueError as error:
        return Reply(says=f"Cannot parse the command: {error}.")
    words = words[1:] if words[:1] == ["plasma"] else words
    if words in ([], ["status"]):
        return Reply(page="/")
    make = _COMMANDS.get(tuple(words[:2]))
    try:
        return make(words[1], _read(words[2:])) if make is not None else Reply(says=_elsewhere(words))
    except _ParseError as misread:
        return Reply(says=f"{misread}. See `plasma {' '.join(words[:2])} --help`.")


def _elsewhere(words: list[str]) -> str:
    return f"`plasma {shlex.join(words)}` is not available in the console: run it in a terminal."


def _read(words: list[str]) -> _Words:
    """Split arguments into names and options."""
    names, options = [], {}
    rest = iter(words)
    for word in rest:
        if not word.startswith("--"):
            names.append(word)
        elif word == "--force":
            options["force"] = "true"
        else:
            name, given, value = word.removeprefix("--").partition("=")
            options[name] = value if given else next(rest, "")
    return _Words(tuple(names), options)


def _one(words: _Words, *options: str) -> str:
    """Return the single name argument, URL-encoded. Reject any option not in ``options``."""
    if len(words.names) != 1 or not words.names[0]:
        raise _ParseError("Expected exactly one name")
    if unknown := set(words.options) - set(options):
        raise _ParseError(f"The console does not support --{min(unknown)}")
    return quote(words.names[0], safe="")


def _vm_action(verb: str, words: _Words) -> Reply:
    allowed = {"stop": ("force",), "migrate": ("to",)}.get(verb, ())
    name = _one(words, *allowed)
    query = urlencode({**words.options, "wait": _WAIT})
    return Reply(method="POST", path=f"/v1/vms/{name}/{verb}?{query}")


def _delete_vm(_verb: str, words: _Words) -> Reply:
    return Reply(method="DELETE", path=f"/v1/vms/{_one(words, 'force')}?{urlencode({**words.options, 'wait': _WAIT})}")


def _launch_vm(_verb: str, words: _Words) -> Reply:
    if len(words.names) != 2:
        raise _ParseError("Expected an image and a name")
    image, name = words.names
    wanted: dict[str, Any] = {"image": image}
    try:
        if "memory" in words.options:
            wanted["memory_mib"] = parse_size(words.options["memory"]) // _MIB
        if "cpus" in words.options:
            wanted["cpus"] = int(words.options["cpus"])
    except (ConfigError, ValueError) as error:
        raise _ParseError(str(error)) from None
    path = _one(_Words((name,), words.options), "memory", "cpus")
    body = msgspec.json.encode(wanted).decode()
    return Reply(method="PUT", path=f"/v1/vms/{path}?wait={_WAIT}", body=body, headers={"If-None-Match": "*"})


def _host_action(verb: str, words: _Words) -> Reply:
    fields = {"drain": ("reason",), "undrain": (), "confirm-dead": ("reason", "operator")}[verb]
    name = _one(words, *fields)
    said = {"operator": _NOBODY, **words.options} if "operator" in fields else words.options
    body = msgspec.json.encode(said).decode() if fields else ""
    return Reply(method="POST", path=f"/v1/hosts/{name}/{verb}", body=body)


def _page_of(kind: str) -> Callable[[str, _Words], Reply]:
    """Return a handler that opens the named object's page, or the list page if no name is given."""

    def page(_verb: str, words: _Words) -> Reply:
        return Reply(page=f"/{kind}/{_one(words)}" if words.names else f"/{kind}")

    return page


_COMMANDS: Final[Mapping[tuple[str, ...], Callable[[str, _Words], Reply]]] = {
    **{("vm", verb): _vm_action for verb in _VERBS},
    ("vm", "delete"): _delete_vm,
    ("vm", "launch"): _launch_vm,
    **{("vm", verb): _page_of("vms") for verb in ("list", "show", "console")},
    **{("host", verb): _host_action for verb in ("drain", "undrain", "confirm-dead")},
    **{("host", verb): _page_of("hosts") for verb in ("list", "what-if")},
}
