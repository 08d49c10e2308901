"""Histories that others have recorded, as operations: Jepsen's logs and histories, and what looks like them.

Three forms are read. What is in none of them is refused, with its line::

    INFO  jepsen.util - 3 :invoke :cas [1 2]                       a Jepsen log, among whatever else it says
    3 :invoke :cas [1 2]                                           Jepsen's history.txt
    {:process 3, :type :invoke, :f :append, :key "0", :value "x"}  EDN: history.edn, histories of porcupine's tests

EDN is read in whole forms: maps one after the other, or in a vector or a list, on any number of lines, tagged as
records or not. Where every value is a pair of a key and what was asked of it, as `jepsen.independent` writes them, the
history is that of many keys.

Lines are the only clock: an event's time is the number of its line, in milliseconds, which is what a counterexample
then shows.

What an end means follows Jepsen: ``:ok`` is an answer; ``:info``, and no end at all, are unknown outcomes; ``:fail``
says that the operation did not happen. Two exceptions: a compare-and-set that fails with its own arguments and no
``:error`` was answered (the comparison was false); and a ``:fail`` that has something else in the place of the value,
such as ``:timed-out`` in old logs, is taken as unknown.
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
    """A file is not a history in a form that is known, or not one of the model that was named."""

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
    """The operations of a recorded history, for a model. Raises `UnreadableHistory`."""
    under_way: dict[int, tuple[_Event, Hashable]] = {}
    operations: list[Operation] = []
    for event in _keyed(list(_events(list(lines)))):
        if event.type is _Type.INVOKE:
            if event.process in under_way:
                raise UnreadableHistory(
                    f"line {event.line}: process {event.process} already has an operation under way"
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
            "there are no operations in it", hint="a line looks like {:process 0, :type :invoke, ...}"
        )
    return sorted(operations, key=lambda op: op.invoke_ns)


def _did_not_happen(begun: _Event, input: Hashable, end: _Event) -> bool:
    if isinstance(input, Read):
        return True  # whether or not: nobody has seen anything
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
    """What was asked, of an object of that kind."""
    input = _input(event, model)
    try:
        model.step(model.init(), input, UNKNOWN)
    except TypeError:
        raise UnreadableHistory(
            f"line {event.line}: :{event.function} is no operation of the model {model.name}",
            hint="--model names another one: register, versioned, counter, list, set or text",
        ) from None
    return input


def guess_model(text: str) -> str:
    """The name of the model that fits what a history does."""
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
                f"line {event.line}: there is no operation :{function}",
                hint="known are read, write, cas, delete, append, add and insert",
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
    """What the clients of the test began and ended; faults and the like are left out."""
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
            raise UnreadableHistory(f"line {line}: {item!r} is no operation: that is a map with :process and :type")
        process, kind = item.get("process"), item.get("type")
        if process is None or kind not in _TYPES:
            raise UnreadableHistory(f"line {line}: a map without :process, or without a :type that is known")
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
    """Of a log, whose other lines are somebody else's; or of a history.txt, in which there are no others."""
    is_log = any(map(_LOGGED.search, lines))
    for number, line in enumerate(lines, start=1):
        begins = _LOGGED.search(line)
        if (is_log and begins is None) or not line.strip():
            continue
        match = _EVENT.match(line, begins.end() if begins else 0)
        if match is None:
            raise UnreadableHistory(
                f"line {number}: {line.strip()[:60]!r} is no event of a history",
                hint="known are Jepsen's logs, its history.txt and history.edn, and registers.jsonl of this lab",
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
    """Events whose values are pairs of a key and a value get that key."""
    begun = [event for event in events if event.type is _Type.INVOKE]
    telling = [event for event in begun if event.function in ("read", "get", "cas")]
    if not telling or any(event.key for event in begun) or not all(map(_has_key, begun)):
        return events
    return [_split(event) for event in events]


def _has_key(event: _Event) -> bool:
    """Whether the value of an invocation can be a key with a value: a read that asks for nothing else says so."""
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
    return event  # an end that says nothing but its error: its beginning has the key
