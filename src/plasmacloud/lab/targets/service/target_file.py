"""Parses and validates a target file, so that all errors are reported before anything is started.

Each error names its section and key, and says how to fix it.
"""

import difflib
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.files.text_file import read_text_file
from plasmacloud.base.files.toml_file import parse_toml
from plasmacloud.lab.engine.plan import TARGET_FILE, ScenarioPlan
from plasmacloud.lab.targets.service.definition import (
    Definition,
    Leader,
    Load,
    LocalRead,
    NodeRequest,
    Read,
    Ready,
    Setup,
    Thresholds,
    Write,
    milliseconds,
    words,
)
from plasmacloud.lab.targets.service.placeholders import MEMBER_PLACEHOLDERS, NODE_PLACEHOLDERS, named, nodes_named
from plasmacloud.lab.targets.service.target import HERE, ServiceTarget

SECTIONS: Final[Mapping[str, type[msgspec.Struct]]] = {
    "setup": Setup,
    "ready": Ready,
    "write": Write,
    "read": Read,
    "local": LocalRead,
    "leader": Leader,
    "load": Load,
    "thresholds": Thresholds,
}
_DATABASE: Final = re.compile(r"postgres(ql)?://([^/@]+@)?(\{host\}|127\.0\.0\.1|localhost):\{([a-z_]+_)?port\}(/\S*)?")
_A_DATABASE: Final = "postgres://USER@{host}:{port}/NAME"
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9-]{0,39}")
_PORT: Final = r":(\d{1,5}|\{([a-z_]+_)?port(:[\w-]+)?\})"
_HTTP: Final = re.compile(rf"[A-Z]+ +({_PORT})?/\S*")
_REDIS: Final = re.compile(rf"(?!:)|{_PORT} ")
_DURATIONS: Final = ("within", "timeout", "outage", "rejoin")


class BadTargetFile(ConfigError):
    """The target file has errors."""

    def __init__(self, file: str, mistakes: list[str]) -> None:
        more = f" (and {len(mistakes) - 1} more)" if len(mistakes) > 1 else ""
        super().__init__(f"{file}: {mistakes[0]}{more}", hint=f"list all errors with: plasma lab check {file}")
        self.mistakes = mistakes


def open_target(file: Path) -> ServiceTarget:
    """Load a target file. Raises `ConfigError` if it is not TOML, and `BadTargetFile` if it has other errors."""
    text = read_text_file(file, hint="create a target file with: plasma lab init")
    return make_target(text, file.parent.absolute(), str(file))


def make_target(text: str, here: Path, file: str) -> ServiceTarget:
    """Build a target from a file's text, with paths relative to ``here``. Raises `ConfigError`."""
    values = parse_toml(text, file)
    if mistakes := list(_mistakes(values, here)):
        raise BadTargetFile(file, mistakes)
    try:
        return ServiceTarget(msgspec.convert(values, Definition), text, here)
    except ConfigError as error:
        raise BadTargetFile(file, [f"python: {error}"]) from error


def described_target(plan: ScenarioPlan) -> ServiceTarget | None:
    """Rebuild the target from the file text stored in a plan. Returns None for built-in targets."""
    if TARGET_FILE not in plan.options:
        return None
    return make_target(plan.options[TARGET_FILE], Path(plan.options[HERE]), plan.target)


def _mistakes(values: Mapping[str, Any], here: Path) -> Iterator[str]:
    """Yield the schema errors or, if there are none, the semantic errors."""
    badly_formed = [*_schema_errors(values, "", Definition)]
    for name, kind in SECTIONS.items():
        if isinstance(values.get(name), dict):
            badly_formed += _schema_errors(values[name], name, kind)
    yield from badly_formed
    if not badly_formed:
        yield from _semantic_errors(msgspec.convert(values, Definition), here)


def _schema_errors(table: Mapping[str, Any], section: str, kind: type[msgspec.Struct]) -> Iterator[str]:
    """Yield errors for unknown keys, values of the wrong type and missing keys."""
    fields = {field.name: field for field in msgspec.structs.fields(kind)}
    where = f"[{section}] " if section else ""
    for name, value in table.items():
        if name not in fields:
            close = difflib.get_close_matches(name, fields, n=1)
            hint = f"did you mean {close[0]!r}?" if close else f"the keys allowed there are {', '.join(fields)}"
            yield f"{where}unknown key {name!r}: {hint}"
        elif name == "files" and isinstance(value, dict) and any(isinstance(each, dict) for each in value.values()):
            yield '[files] a name with a dot needs quotes, as in "service.conf" = "..."'
        elif section or name not in SECTIONS:
            try:
                msgspec.convert(value, fields[name].type)
            except msgspec.ValidationError as error:
                problem = re.sub(r" - at `\$.*`", "", str(error))
                yield f"{where}{name}: {problem[:1].lower()}{problem[1:]}"
        elif not isinstance(value, dict) and not (name == "setup" and isinstance(value, str)):
            yield f"{name} is a section: write [{name}] on a line of its own"
    for name, field in fields.items():
        if field.required and name not in table:
            yield f"{where}{name!r} is missing"


def _semantic_errors(said: Definition, here: Path) -> Iterator[str]:
    """Yield the errors that the schema cannot detect."""

    def mistake(section: str, name: str, what: str) -> str:
        return f"{f'[{section}] ' if section else ''}{name}: {what}"

    if not _NAME.fullmatch(said.name):
        yield mistake("", "name", f"{said.name!r} must consist of lower-case letters, digits and hyphens")
    yield from _check_command_line(said, here, mistake)
    yield from _check_ports(said, mistake)
    yield from _check_files(said, mistake)
    if said.database and not _DATABASE.fullmatch(said.database):
        yield mistake("", "database", f"must be the URL of a node's database, such as {_A_DATABASE}")
    if said.port and said.port + said.nodes > 65_535:
        yield mistake("", "port", "too high: each node needs one of the consecutive ports that start here")
    for section in ("write", "read"):
        if getattr(said, section) is None and not said.python:
            yield f"section [{section}] is missing: the lab cannot {section} anything"
    for section, request in said.requests.items():
        yield from _check_request(section, request, said, mistake)
    if said.setup_step is not None:
        yield from _check_setup(said.setup_step, said.port_placeholders, mistake)
    for section in SECTIONS:
        for name in _DURATIONS:
            duration = getattr(getattr(said, section), name, "")
            if duration:
                try:
                    milliseconds(duration)
                except ConfigError as error:
                    yield mistake(section, name, f"{error}; {error.hint}")


Named = Callable[[str, str, str], str]


def _check_command_line(said: Definition, here: Path, mistake: Named) -> Iterator[str]:
    try:
        line = words(said.start, shell=said.shell)
    except ValueError as error:
        yield mistake("", "start", f"{str(error).lower()}")
        return
    if not line or not line[0]:
        yield mistake("", "start", "the command is empty")
    for word in line[1:]:
        if (
            not said.shell
            and word
            and word not in said.files
            and not Path(word).is_absolute()
            and (here / word).is_file()
        ):
            what = f"each node runs in its own folder, which does not contain {word}: write {{here}}/{word}"
            yield mistake("", "start", what)
    places = [*named(" ".join(line)), *(name for value in said.env.values() for name in named(value))]
    known = (*NODE_PLACEHOLDERS, *said.port_placeholders)
    for name in places:
        if name not in known:
            yield mistake("", "start", f"unknown placeholder {{{name}}}; choose from {', '.join(known)}")
    texts = [*line, *said.env.values(), *(text for request in said.requests.values() for text in _all_texts(request))]
    texts += said.files.values()
    places += named(" ".join(said.files.values()))
    strangers = {*nodes_named(" ".join(texts))} - {f"n{number}" for number in range(1, said.nodes + 1)}
    if strangers:
        yield mistake("", "nodes", f"a placeholder refers to node {min(strangers)}, which does not exist")
    if not said.port and not {"port", "members", "peers"} & {*places, *named(said.member)}:
        yield mistake("", "start", "the service is not given its port: use {port} in start or env, or set port")


def _check_ports(definition: Definition, mistake: Named) -> Iterator[str]:
    for index, name in enumerate(definition.ports):
        if not re.fullmatch(r"[a-z][a-z_]*", name):
            yield mistake("", "ports", f"{name!r} must consist of lower-case letters and underscores")
        elif name in ("peer", *definition.ports[:index]):
            yield mistake("", "ports", f"{{{name}_port}} already exists")
    # Templates may contain the service's own variables in braces, so only port names are checked.
    texts = " ".join([definition.member, definition.database, *definition.files.values()])
    for name in dict.fromkeys(named(texts)):
        if name.endswith("_port") and name not in ("peer_port", *definition.port_placeholders):
            yield mistake("", "ports", f'{{{name}}} is used, so add "{name.removesuffix("_port")}" to this list')


def _check_files(definition: Definition, mistake: Named) -> Iterator[str]:
    folders = {folder for name in definition.files for folder in Path(name).parents}
    for name in definition.files:
        path = Path(name)
        if path.is_absolute() or ".." in path.parts or not path.name or "{" in name or "\0" in name:
            yield mistake("files", name, "write a path relative to the node's directory, without placeholders or '..'")
        elif path in folders:
            yield mistake("files", name, "this is also the folder of another file")


def _check_request(section: str, request: NodeRequest, said: Definition, mistake: Named) -> Iterator[str]:
    given = request.transports
    if len(given) > 1:
        yield mistake(section, given[1], f"conflicts with {given[0]}; set only one of them")
    by_class = bool(said.python) and section in ("write", "read")
    if by_class and given:
        yield mistake(section, given[0], "conflicts with the python class, which already writes and reads")
    if not given and not by_class and section != "ready":
        yield f"[{section}] needs one of http, command, sql or redis"
    if request.sql and not said.database:
        yield mistake(section, "sql", f'needs a setting above all sections: database = "{_A_DATABASE}"')
    if request.sql and section == "leader" and not request.match:
        yield mistake(section, "sql", 'every node replies, so set the leader\'s reply, such as match = "true"')
    if request.http and not _HTTP.fullmatch(request.http):
        yield mistake(section, "http", f"{request.http!r} is not a method and a path, such as GET /items/{{key}}")
    try:
        groups = re.compile(request.match).groups
        if section in ("read", "local") and request.match and not groups:
            yield mistake(section, "match", "the value must be in a group: put ( ) around it")
    except re.error as error:
        yield mistake(section, "match", f"invalid regular expression: {error}")
    for way, lines in (("command", [request.command]), ("redis", [*_texts(request.redis)])):
        try:
            if getattr(request, way) and not all(map(words, lines)):
                yield mistake(section, way, "a command is empty")
        except ValueError as error:
            yield mistake(section, way, f"{str(error).lower()}")
    if not all(_REDIS.match(line) for line in _texts(request.redis)):
        yield mistake(section, "redis", "write a port as :{peer_port}, followed by a command")
    for way in ("http", "redis", "sql"):
        for name in named(" ".join(_texts(getattr(request, way)))):
            if name not in (*NODE_PLACEHOLDERS, *said.port_placeholders, "key", "value"):
                yield mistake(section, way, f"unknown placeholder {{{name}}}; choose from key, value, port and others")
    everything = " ".join(_all_texts(request))
    for needed in {"write": ("key", "value"), "read": ("key",), "local": ("key",)}.get(section, ()) if given else ():
        if needed not in named(everything):
            yield mistake(section, given[0], f"the request must contain {{{needed}}}")


def _check_setup(setup: Setup, ports: tuple[str, ...], mistake: Named) -> Iterator[str]:
    for name in ("key", "value"):
        if setup.transports and name in named(" ".join(_all_texts(setup))):
            yield mistake(
                "setup", setup.transports[0], f"{{{name}}} has no value here, because this step writes no key"
            )
    for name in named(setup.member):
        if name not in (*MEMBER_PLACEHOLDERS, *ports):
            yield mistake(
                "setup", "member", f"unknown placeholder {{{name}}}; choose from {', '.join(MEMBER_PLACEHOLDERS)}"
            )


def _all_texts(request: NodeRequest) -> list[str]:
    """Return all of the request's strings that may contain placeholders."""
    lines = [*_texts(request.command), *_texts(request.redis), request.sql]
    return [request.http, request.body, *request.headers.values(), *lines]


def _texts(line: str | list[str]) -> list[str]:
    return [line] if isinstance(line, str) else line
