"""Import of histories recorded by other tools, such as Jepsen logs and history files.

Three formats are supported. Any other input is rejected with its line number::

    INFO  jepsen.util - 3 :invoke :cas [1 2]                       a Jepsen log; other log lines are ignored
    3 :invoke :cas [1 2]                                           Jepsen's history.txt
    {:process 3, :type :invoke, :f :append, :key "0", :value "x"}  EDN: history.edn, histories of porcupine's tests

EDN maps may be at the top level or inside a vector or list, may span several lines, and may be tagged as records. If
every value is a pair of a key and an argument, as `jepsen.independent` writes them, the history has many keys.

Line numbers are the only clock: an event's time in milliseconds is its line number, and counterexamples show it so.

Completions follow Jepsen: ``:ok`` is a response, ``:info`` or no completion is an unknown outcome, and ``:fail`` means
that the operation did not happen. There are two exceptions. A compare-and-set that fails with its own arguments and no
``:error`` counts as answered (the comparison was false). A ``:fail`` with something else in place of the value, such as
``:timed-out`` in old logs, counts as unknown.
"""

import re
from collections.abc import Hashable, Iterable, Iterator, Sequence
from enum import Enum

import msgspec

from plasmacloud.base.errors import ExitCode, PlasmaError
from plasmacloud.verify.edn import BadEdn, Form, Map, read_forms
from plasmacloud.verify.models import Add, Append, Cas, Delete, Insert, Model, Read, Write
from plasmacloud.verify.operations import UNKNOWN, Operation

NS_PER_LINE = 1_000_000

_LOGGED = re.compile(r"\bjepsen\.[\w.]+\s*(?:-|:)\s+(?=:?[\w-]+\s+:(?:invoke|ok|fail|info)\b)")
_EVENT = re.compile(r"\s*(:?[\w-]+)\s+:(invoke|ok|fail|info)\s+:([^\s,\[\](){}\"]+)(?:\s+(.*?))?\s*$", re.DOTALL)
_HINT = re.compile(r"\s+:hint\s+\d+\s*$")
_ADDS = re.compile(r":add\b")
_READS_A_SET = re.compile(r":read\b[^\n}]*?(?:#\{|\[|\()|:value\s+(?:#\{|\[|\()")
_EDN_BEGINS = ("{", "[", "(", "#", ";")


class UnreadableHistory(PlasmaError):
    """The file is not a history in a supported format, or does not fit the chosen model."""

    exit_code = ExitCode.UNREADABLE


class _Type(Enum):
    INVOKE = "invoke"
    OK = "ok"
    FAIL = "fail"
    INFO = "info"


_TYPES = frozenset(each.value for each in _Type)


class _Event(msgspec.Struct, frozen=True):
    line: int
    time_ns: int
    process: int
    type: _Type
    function: str
    key: str
    value: Hashable
    error: bool


def read_history(lines: Iterable[str], model: Model) -> list[Operation]:
    """Parse a recorded history into operations of a model. Invalid input raises `UnreadableHistory`."""
    under_way: dict[int, tuple[_Event, Hashable]] = {}
    operations: list[Operation] = []
    for event in _keyed(list(_events(list(lines)))):
        if event.type is _Type.INVOKE:
            if event.process in under_way:
                raise UnreadableHistory(
                    f"line {event.line}: process {event.process} already has an operation in progress"
                )
            under_way[event.process] = event, _input_for(model, event)
            continue
        if event.process not in under_way:
            continue  # an event of the test itself, such as a fault
        begun, input = under_way.pop(event.process)
        if event.type is _Type.FAIL and _did_not_happen(begun, input, event):
            continue
        known = event.type is _Type.OK or (event.type is _Type.FAIL and event.value == begun.value)
        operations.append(_operation(begun, input, event.time_ns if known else None, _output(input, event, model)))
    operations += [_operation(begun, input, None, None) for begun, input in under_way.values()]
    if not operations:
        raise UnreadableHistory(
            "the history contains no operations", hint="a line looks like {:process 0, :type :invoke, ...}"
        )
    return sorted(operations, key=lambda op: op.invoke_ns)


def _did_not_happen(begun: _Event, input: Hashable, end: _Event) -> bool:
    if isinstance(input, Read):
        return True  # either way, a failed read observed nothing
    if isinstance(input, Cas) and end.value == begun.value:
        return end.error
    return end.value in (begun.value, None)


def _operation(begun: _Event, input: Hashable, returned_ns: int | None, output: Hashable) -> Operation:
    return Operation(
        client=begun.process,
        key=begun.key,
        invoke_ns=begun.time_ns,
        return_ns=returned_ns,
        input=input,
        output=UNKNOWN if returned_ns is None else output,
    )


def _input_for(model: Model, event: _Event) -> Hashable:
    """Return an event's input after checking that the model supports it."""
    input = _input(event, model)
    try:
        model.step(model.init(), input, UNKNOWN)
    except TypeError:
        raise UnreadableHistory(
            f"line {event.line}: :{event.function} is not an operation of the model {model.name}",
            hint="choose another --model: register, versioned, counter, list, set or text",
        ) from None
    return input


def guess_model(text: str) -> str:
    """Guess the name of the model from the operations in a history's text."""
    if ":append" in text:
        return "text"
    if _ADDS.search(text):
        return "set" if _READS_A_SET.search(text) else "counter"
    return "register"


def _input(event: _Event, model: Model) -> Hashable:
    match event.function, event.value:
        case (("read" | "get"), _):
            return Read()
        case (("write" | "put"), value):
            return Write(value)
        case "cas", (expected, new):
            return Cas(expected, new)
        case "delete", _:
            return Delete()
        case "append", value:
            return Append(value)
        case "add", int(amount) if model.name == "counter":
            return Add(amount)
        case (("add" | "insert"), value):
            return Insert(value)
        case "cas", value:
            raise UnreadableHistory(f"line {event.line}: :cas needs two values, not {value!r}")
        case function, _:
            raise UnreadableHistory(
                f"line {event.line}: unknown operation :{function}",
                hint="the supported operations are read, write, cas, delete, append, add and insert",
            )


def _output(input: Hashable, event: _Event, model: Model) -> Hashable:
    match input:
        case Read() if model.name == "set" and event.value is not None:
            return frozenset(event.value) if isinstance(event.value, tuple | frozenset) else event.value
        case Read() if event.value is None:
            return model.init()
        case Read():
            return event.value
        case Cas():
            return event.type is _Type.OK
        case _:
            return None


# -- events, from either form ------------------------------------------------------------------------------------------


def _events(lines: Sequence[str]) -> Iterator[_Event]:
    """Yield the clients' invocations and completions, skipping other events such as faults."""
    begins = next((line.lstrip()[0] for line in lines if line.strip()), "")
    try:
        if begins in _EDN_BEGINS:
            yield from _events_of_maps(read_forms("\n".join(lines), spliced=True))
        else:
            yield from _events_of_lines(lines)
    except BadEdn as error:
        raise UnreadableHistory(str(error)) from error


def _events_of_maps(forms: Iterator[Form]) -> Iterator[_Event]:
    count = last = 0
    for line, item in forms:
        count, last = (count + 1 if line == last else 0), line
        if not isinstance(item, Map):
            raise UnreadableHistory(
                f"line {line}: {item!r} is not an operation: expected a map with :process and :type"
            )
        process, kind = item.get("process"), item.get("type")
        if process is None or kind not in _TYPES:
            raise UnreadableHistory(f"line {line}: the map has no :process or no known :type")
        if isinstance(process, int):
            key = item.get("key")
            yield _Event(
                line=line,
                time_ns=line * NS_PER_LINE + count,
                process=process,
                type=_Type(kind),
                function=str(item.get("f")),
                key="" if key is None else str(key),
                value=item.get("value"),
                error=item.get("error") is not None,
            )


def _events_of_lines(lines: Sequence[str]) -> Iterator[_Event]:
    """Yield the events of a Jepsen log, whose other lines are ignored, or of a history.txt, which has no others."""
    is_log = any(map(_LOGGED.search, lines))
    for number, line in enumerate(lines, start=1):
        begins = _LOGGED.search(line)
        if (is_log and begins is None) or not line.strip():
            continue
        match = _EVENT.match(line, begins.end() if begins else 0)
        if match is None:
            raise UnreadableHistory(
                f"line {number}: {line.strip()[:60]!r} is not a history event",
                hint="supported formats: Jepsen's logs, history.txt and history.edn, and the lab's registers.jsonl",
            )
        process, kind, function, rest = match.groups()
        if not process.isdecimal():
            continue
        values = [form.value for form in read_forms(_HINT.sub("", rest or ""))]
        yield _Event(
            line=number,
            time_ns=number * NS_PER_LINE,
            process=int(process),
            type=_Type(kind),
            function=function,
            key="",
            value=values[0] if values else None,
            error=len(values) > 1,
        )


# -- many keys in one history ------------------------------------------------------------------------------------------


def _keyed(events: list[_Event]) -> list[_Event]:
    """Split each event's value into a key and a value, if the whole history consists of such pairs."""
    begun = [event for event in events if event.type is _Type.INVOKE]
    revealing = [event for event in begun if event.function in ("read", "get", "cas")]
    if not revealing or any(event.key for event in begun) or not all(map(_has_key, begun)):
        return events
    return [_split(event) for event in events]


def _has_key(event: _Event) -> bool:
    """Return whether an invocation's value can be a (key, value) pair. For a read, the value must be nil."""
    match event.function, event.value:
        case (("read" | "get"), (_, None)):
            return True
        case "cas", (_, (_, _)):
            return True
        case (("read" | "get" | "cas"), _):
            return False
        case _, (_, _):
            return True
        case _:
            return False


def _split(event: _Event) -> _Event:
    if isinstance(event.value, tuple) and len(event.value) == 2:
        key, value = event.value
        return msgspec.structs.replace(event, key=str(key), value=value)
    return event  # a completion with only an error; its invocation has the key
