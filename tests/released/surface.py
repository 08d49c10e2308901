#!/usr/bin/env python3
"""Collect all that a user can hold on to, and say what is gone or changed since each file in surfaces/ was written.

    .venv/bin/python tests/released/surface.py            # compare; exit status 0: nothing is gone
    .venv/bin/python tests/released/surface.py --write    # a release: what there is now becomes one more promise

Commands with their options, environment variables and JSON output; exit codes; HTTP and gRPC of a running member and of
a running election server; metrics; the lab's names and evidence files; the Python API that the documentation shows.
What needs a running cloud is collected by components/surface.py.
Additions are fine, unless somebody who does not know them is refused for it: a new option that is required.
"""

import ast
import contextlib
import importlib
import inspect
import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from components import common, surface
from user_machine import OPEN_S, PLASMA, STEADY_ELECTION, Machine, Postgres, Wrong, free_port, request, wait_for

from plasmacloud import __version__

HERE = Path(__file__).resolve().parent
GATEWAY = re.compile(r"\"(/v3/[a-z/-]+)\"")
EVIDENCE = re.compile(r"\"((?:val13x?|probe)-[\w-]+\.(?:txt|jsonl?|log))\"")
PUBLIC_NAMES = (HERE.parents[1] / "docs/reference/python.md").read_text()
MODULES = {  # An empty list stands for all names of the module.
    module: re.findall(r"`(\w+)`", names) for module, names in re.findall(r"(?m)^\| `([\w.]+)` \|(.*)", PUBLIC_NAMES)
}
MADE_BY_USERS = {
    "Client",
    "SyncClient",
    "RetryPolicy",
    "Txn",
    "Timers",
    "ClientTls",
    "TlsFiles",
    "Epoch",
    "Operation",
    "Read",
    "Write",
    "Cas",
    "Delete",
    "Add",
    "Append",
    "Insert",
    "ElectedLoop",
    "Decision",
}


# --- inside of the checkout's environment: what Python can tell -------------------------------------------------------


def plain_text(value):
    """A type or a default as text, without the modules that things live in and without addresses."""
    text = value if isinstance(value, str) else value.__name__ if isinstance(value, type) else repr(value)
    return re.sub(r"\b(?:\w+\.)+(?=[A-Za-z_])", "", re.sub(r" at 0x[0-9a-f]+", "", text)).replace("'", "")


def describe_call(function):
    """Parameters by name: ``at``, its place if it may be given by place; ``default``, or else it is required."""
    try:
        signature = inspect.signature(function)
    except (TypeError, ValueError):
        return {}
    found, place = {}, 0
    for name, parameter in signature.parameters.items():
        if name in ("self", "cls") or name.startswith("_"):
            continue
        by_place = parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD)
        found[name] = {"at": place if by_place else "by name"}
        place += by_place
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            found[name] = {"at": "any number"}
        elif parameter.default is parameter.empty:
            found[name]["required"] = True
        else:
            found[name]["default"] = plain_text(parameter.default)
    kind = "coroutine" if inspect.iscoroutinefunction(function) else "call"
    if inspect.isasyncgenfunction(function):
        kind = "asynchronous iterator"
    return {"is": kind, "parameters": found}


def describe_class(cls):
    """Bases, how it is made, what it has. Attributes that are only set on ``self`` are found in the source."""
    ours = [base for base in cls.__mro__ if base.__module__.startswith("plasmacloud")]
    found = {
        "is": "class",
        "bases": {
            base.__name__: True
            for base in cls.__mro__[1:]
            if base in ours or issubclass(base, (BaseException, int, str, tuple))
        },
    }
    if cls.__name__ in MADE_BY_USERS:  # the others are answers and errors: they may get more fields
        found["parameters"] = describe_call(cls)["parameters"]
    has = found["has"] = {}
    for base in reversed(ours):
        with contextlib.suppress(OSError, TypeError, SyntaxError):
            for node in ast.walk(ast.parse(inspect.cleandoc("\n" + inspect.getsource(base)))):
                if (
                    isinstance(node, ast.Attribute)
                    and isinstance(node.ctx, ast.Store)
                    and getattr(node.value, "id", "") == "self"
                ):
                    has[node.attr] = "attribute"
        has.update({name: plain_text(kind) for name, kind in vars(base).get("__annotations__", {}).items()})
        for name, value in vars(base).items():
            if isinstance(value, property):
                returns = getattr(value.fget, "__annotations__", {}).get("return", "anything")
                has[name] = plain_text(returns)
            elif isinstance(value, (classmethod, staticmethod)) or inspect.isfunction(value):
                has[name] = describe_call(getattr(base, name))
    for name, member in getattr(cls, "__members__", {}).items():
        has[name] = f"= {member.value!r}"
    if hasattr(cls, "exit_code"):
        has["exit_code"] = int(cls.exit_code)
    found["has"] = {name: value for name, value in has.items() if not name.startswith("_")}
    return found


def python_api():
    found = {}
    for path, names in MODULES.items():
        try:
            module = importlib.import_module(path)
        except ImportError:
            continue
        names = names or getattr(module, "__all__", ())
        names = names or [n for n, v in vars(module).items() if n[0] != "_" and getattr(v, "__module__", "") == path]
        for name in names:
            value = getattr(module, name, None)
            if value is None:
                continue
            if inspect.isclass(value):
                found[f"{path}.{name}"] = describe_class(value)
            elif callable(value):
                found[f"{path}.{name}"] = describe_call(value)
            else:
                found[f"{path}.{name}"] = {"is": "text" if isinstance(value, str) else plain_text(value)}
    return found


def commands():
    """The whole tree of `plasma`, from its entry point."""
    from importlib.metadata import entry_points

    import click

    (entry,) = entry_points(group="console_scripts", name="plasma")
    module = importlib.import_module(entry.module)
    root = next(value for value in vars(module).values() if isinstance(value, click.Group))
    found = {}

    def walk(command, name, parent):
        ctx = click.Context(command, info_name=name, parent=parent, **command.context_settings)
        options, arguments = {}, {}
        for parameter in command.params:
            about = {"takes": parameter.type.name, "required": parameter.required, "nargs": parameter.nargs}
            if isinstance(parameter.type, click.Choice):
                about["choices"] = {str(getattr(choice, "value", choice)): True for choice in parameter.type.choices}
            if isinstance(parameter, click.Argument):
                arguments[str(len(arguments))] = about
                continue
            default = parameter.to_info_dict()["default"]
            plain = default is None or isinstance(default, (bool, int))
            about["default"] = None if "UNSET" in repr(default) else default if plain else str(default)
            about["flag"], about["repeatable"] = parameter.is_flag, parameter.multiple
            env = [parameter.envvar] if isinstance(parameter.envvar, str) else list(parameter.envvar or ())
            if parameter.allow_from_autoenv and ctx.auto_envvar_prefix and parameter.name:
                env.append(f"{ctx.auto_envvar_prefix}_{parameter.name.upper()}")
            about["environment"] = dict.fromkeys(env, True)
            options.update(dict.fromkeys((*parameter.opts, *parameter.secondary_opts), about))
        found[ctx.command_path] = {"options": options, "arguments": arguments}
        for child in command.list_commands(ctx) if isinstance(command, click.Group) else ():
            walk(command.get_command(ctx, child), child, ctx)

    walk(root, "plasma", None)
    return found


def grpc_services(address):
    """List the gRPC services by reflection, and find out which methods are implemented."""
    import grpc
    from google.protobuf import descriptor_pb2

    def field(number, data):  # a length-delimited one
        size, length = len(data), b""
        while size > 127:
            length, size = length + bytes([size & 127 | 128]), size >> 7
        return bytes([number << 3 | 2]) + length + bytes([size]) + data

    def fields(data):
        at = 0

        def number():
            nonlocal at
            value = shift = 0
            while True:
                value, shift, at = value | (data[at] & 127) << shift, shift + 7, at + 1
                if data[at - 1] < 128:
                    return value

        while at < len(data):
            key = number()
            size = number()
            if key & 7 == 2:
                yield key >> 3, data[at : at + size]
                at += size

    with grpc.insecure_channel(address) as channel:
        same = {"request_serializer": bytes, "response_deserializer": bytes}
        reflect = channel.stream_stream("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", **same)

        def ask(request, kind):
            return next(
                data for number, data in fields(next(reflect(iter([request]), timeout=OPEN_S))) if number == kind
            )

        names = [dict(fields(service))[1].decode() for _, service in fields(ask(field(7, b"*"), 6))]
        files = {}
        for name in names:
            for _, data in fields(ask(field(4, name.encode()), 4)):
                file = descriptor_pb2.FileDescriptorProto.FromString(data)
                files[file.name] = file
        services, messages = {}, {}

        def note(message, prefix):
            types, labels = descriptor_pb2.FieldDescriptorProto.Type, descriptor_pb2.FieldDescriptorProto.Label
            messages[f"{prefix}.{message.name}"] = {
                f.name: f"{f.number} {types.Name(f.type)[5:].lower()}{f.type_name} {labels.Name(f.label)[6:].lower()}"
                for f in message.field
            }
            for enum in message.enum_type:
                messages[f"{prefix}.{message.name}.{enum.name}"] = {v.name: v.number for v in enum.value}
            for nested in message.nested_type:
                note(nested, f"{prefix}.{message.name}")

        for file in files.values():
            for message in file.message_type:
                note(message, file.package)
            for enum in file.enum_type:
                messages[f"{file.package}.{enum.name}"] = {v.name: v.number for v in enum.value}
            for service in file.service:
                name = f"{file.package}.{service.name}"
                for method in service.method if name in names else ():
                    about = {
                        "takes": method.input_type,
                        "gives": method.output_type,
                        "streams": [method.client_streaming, method.server_streaming],
                    }
                    if not (method.client_streaming or method.server_streaming):
                        try:
                            channel.unary_unary(f"/{name}/{method.name}", **same)(b"", timeout=2)
                            about["served"] = True
                        except grpc.RpcError as error:  # A method that blocks, such as Lock, is served too.
                            about["served"] = error.code() is not grpc.StatusCode.UNIMPLEMENTED
                    services[f"{name}/{method.name}"] = about
        return {"methods": services, "messages": messages}


# --- outside: what running servers and commands tell ------------------------------------------------------------------


def shape(value):
    """Return the field names and types of a JSON value. A list has the merged shape of its elements."""
    if isinstance(value, dict):
        return {name: shape(inner) for name, inner in value.items()}
    if isinstance(value, list):
        merged = {}
        for inner in map(shape, value):
            merged = {**merged, **inner} if isinstance(inner, dict) else inner
        return {"[]": merged}
    return {bool: "boolean", int: "number", float: "number", str: "text"}.get(type(value), "null")


def metrics(text):
    return dict(re.findall(r"^# TYPE (\S+) (\S+)", text, re.MULTILINE))


def open_api(document):
    """Return the request and response schemas of each operation, with references resolved."""

    def schema(node, depth=0):
        if "$ref" in node:
            node = document["components"]["schemas"][node["$ref"].rpartition("/")[2]]
        if depth > 6:
            return "…"
        for several in ("oneOf", "anyOf"):
            if several in node:
                parts = [schema(part, depth + 1) for part in node[several]]
                rest = [part for part in parts if part != "null"]
                return rest[0] if len(rest) == 1 else " or ".join(sorted(map(str, rest)))
        if "properties" in node:
            return {name: schema(inner, depth + 1) for name, inner in node["properties"].items()}
        if node.get("type") == "array":
            return {"[]": schema(node.get("items", {}), depth + 1)}
        return str(node.get("type", "anything"))

    found = {}
    for path, methods in document["paths"].items():
        for method, about in methods.items():
            body = next(iter(about.get("requestBody", {}).get("content", {}).values()), {}).get("schema", {})
            if "$ref" in body:
                body = document["components"]["schemas"][body["$ref"].rpartition("/")[2]]
            found[f"{method.upper()} {path}"] = {
                "parameters": {
                    p["name"]: {"in": p["in"], "required": p.get("required", False)}
                    for p in about.get("parameters", ())
                },
                "body parameters": {
                    name: {"type": schema(inner), "required": name in body.get("required", ())}
                    for name, inner in body.get("properties", {}).items()
                },
                "answers": {
                    status: schema(next(iter(answer.get("content", {}).values()), {}).get("schema", {}))
                    for status, answer in about["responses"].items()
                },
            }
    return found


def lab_names(text):
    """From `plasma lab list`: names stand at the left, thresholds beside or below them."""
    found, current = {}, None
    for line in text.splitlines():
        if name := re.match(r" ([a-z][\w-]*)  ", line):
            current = found.setdefault(name[1], {})
        if current is not None:
            current.update(dict(re.findall(r"\b([a-z_][a-z_\d]*)=([\d.]+)", line)))
    return {name: limits for name, limits in found.items() if name not in ("scenario", "target")}


def collect(machine, known):
    """Everything. ``known``: paths to ask for besides those that the source names."""
    source = "\n".join(file.read_text() for file in sorted((machine.checkout / "src").rglob("*.py")))
    member_port, folder = free_port(), machine.folder
    client = f"127.0.0.1:{member_port}"
    member = machine.serve(
        "n1", "--data-dir", folder / "n1", "--listen-client", client, "--listen-peer", f"127.0.0.1:{free_port()}"
    )
    postgres = Postgres(machine)
    http, hook = f"127.0.0.1:{free_port()}", folder / "hook"
    server = machine.start(
        "server",
        [
            *PLASMA,
            "election",
            "serve",
            *STEADY_ELECTION,
            "--id",
            "n1",
            "--listen",
            http,
            "--backend",
            postgres.url(),
            "--on-elected",
            f"sh -c 'env >{hook}.part; mv {hook}.part {hook}'",
        ],
    )
    wait_for("the member serves", lambda: request(f"http://{client}/health")[0] == 200, member)
    wait_for(
        "the server leads",
        lambda: hook.exists() and request(f"http://{http}/v1/health/write-ready")[0] == 200,
        server,
    )

    found = {
        "dev": dict.fromkeys(
            re.findall(r"^  (\w+)  ", subprocess.check_output(["./dev", "help"], text=True), re.M), True
        )
    }
    python = [sys.executable, __file__, "--introspect", client]
    found.update(json.loads(subprocess.run(python, stdout=subprocess.PIPE, check=True, timeout=4 * OPEN_S).stdout))

    def told(*words, codes=(0,)):
        with contextlib.suppress(Wrong, ValueError):  # a command that no longer works so has no output to rely on
            return shape(json.loads(machine.plasma(*words, "-o", "json", codes=codes)))

    at, backend = ("--endpoints", client), ("--backend", postgres.url())
    found["JSON output"] = {
        "kv put": told("kv", "put", "a", "b", "--prev-kv", *at),
        "kv get": told("kv", "get", "a", *at),
        "kv del": told("kv", "del", "a", "--prev-kv", *at),
        "chainfire status": told("chainfire", "status", *at),
        "chainfire members": told("chainfire", "members", *at),
        "chainfire snapshot save": told("chainfire", "snapshot", "save", folder / "s", *at),
        "chainfire snapshot status": told("chainfire", "snapshot", "status", folder / "s"),
        "ha status": told("ha", "status", "--server", http, codes=(0, 1)),  # A slow probe degrades the quorum.
        "ha quorum status": told("ha", "quorum", "status", "--server", http, codes=(0, 1)),
        "ha split-brain detect": told("ha", "split-brain", "detect", "--server", http),
        "ha backup create": told("ha", "backup", "create", folder / "b", *backend),
    }
    found["JSON output"] = {name: output for name, output in found["JSON output"].items() if output is not None}
    paths = {*GATEWAY.findall(source), *known.get("JSON gateway", {})}

    def answer(path):
        try:
            return request(f"http://{client}{path}", {}, timeout=3)
        except TimeoutError:
            return 200, {}  # a stream that has nothing to say yet

    answers = {path: answer(path) for path in sorted(paths)}
    found["JSON gateway"] = {
        path: True for path, (status, said) in answers.items() if status != 404 or isinstance(said, dict)
    }
    pages = {
        path: request(f"http://{client}{path}") for path in ("/health", "/version", "/livez", "/readyz", "/metrics")
    }
    found["member pages"] = {path: {"status": status, "says": shape(said)} for path, (status, said) in pages.items()}
    found["member metrics"] = metrics(pages["/metrics"][1])
    found["election HTTP"] = open_api(request(f"http://{http}/schema/openapi.json")[1])
    found["election metrics"] = metrics(request(f"http://{http}/metrics")[1])
    found["problem types"] = dict(re.findall(r"ProblemKind\(\"([a-z-]+)\", (\d+)", source))
    found["hook environment"] = {
        line.partition("=")[0]: True for line in hook.read_text().splitlines() if line.startswith("PLASMA_ELECTION_")
    }
    # The variable of a flag exists even if the source does not spell it out.
    variables = {*re.findall(r"\"(PLASMA_[A-Z]+(?:_[A-Z]+)*|NO_COLOR)\"", source + json.dumps(found["commands"]))}
    found["other environment"] = dict.fromkeys(sorted(variables), True)
    found["lab names"] = lab_names(machine.plasma("lab", "list"))
    one_trial = "--quick", "--trials", 1, "--rate", 50, "--seed", 11, "--untimed"
    machine.plasma("lab", "run", "leader-kill", *one_trial, "--out", folder / "lab", codes=(0, 1))
    files = [file for file in (folder / "lab").rglob("*") if file.is_file()]
    found["evidence files"] = dict.fromkeys(
        sorted({*(str(f.relative_to(folder / "lab")) for f in files), *EVIDENCE.findall(source)}), True
    )
    found["lab report.json"] = shape(json.loads((folder / "lab/report.json").read_text()))
    machine.stop(server, member)
    postgres.stop(machine)
    return found


# --- the comparison ---------------------------------------------------------------------------------------------------


CORRECTED = [
    # With this number, the clients of etcd 3.6 could not decode the response.
    (("dbSizeQuota",), "13 int64 optional", "12 int64 optional"),
    # A repeated flag silently replaced the first. It now adds a disk or a NIC, and omitting it means what it did.
    (("plasma vm launch", "options", "--disk", "repeatable"), False, True),
    (("plasma vm launch", "options", "--disk", "default"), "0", None),
    (("plasma vm launch", "options", "--network", "repeatable"), False, True),
    (("plasma vm launch", "options", "--network", "default"), "none", None),
    # The document did not say that the event stream is text.
    (("GET /v1/events", "answers", "200"), "anything", "string"),
]
"""Facts that were defects: the end of each one's path, and its old and new value."""
NEVER_SENT = [("GET /readyz", "answers", "400", field) for field in ("extra", "status_code")]
"""Fields of Litestar's error format that the documents listed, although the servers answered with problem documents."""


def compare(old, new, path=()):
    """List the parts of ``old`` that are missing in ``new``."""
    where = " › ".join(path)
    if path[-1:] == ("[]",) and old == {}:
        return  # a list that was empty promises nothing of its elements
    if path[:1] == ("JSON output since 0.2",) and path[-1] == "[]" and new == {} and len(path) > 3:
        return  # a list within an answer may be empty at the moment
    if isinstance(old, dict) and isinstance(new, dict):
        for name, value in old.items():
            if name not in new:
                if name == "required" or (name == "default" and not new.get("required")):
                    continue
                if (*path[-3:], name) in NEVER_SENT:
                    continue
                yield f"GONE     {where} › {name}"
            else:
                yield from compare(value, new[name], (*path, name))
        if path and path[-1] in ("parameters", "body parameters", "options", "arguments"):
            for name, value in new.items():
                if name not in old and value.get("required"):
                    yield f"REQUIRED {where} › {name} is new, and who does not know it is refused"
        elif new.get("required") is True and "required" not in old:
            yield f"CHANGED  {where} is required now"
    elif (
        old != new
        and not any((path[-len(end) :], old, new) == (end, was, now) for end, was, now in CORRECTED)
        and "null" not in (old, new)
        and not (path[-1] in ("required", "served") and new is (path[-1] == "served"))
    ):
        yield f"CHANGED  {where}: {json.dumps(old, ensure_ascii=False)} -> {json.dumps(new, ensure_ascii=False)}"


def count(found):
    return sum(map(count, found.values())) if isinstance(found, dict) and found else 1


def in_folder(kind, work):
    """Run ``work`` on its own machine and return its result."""
    with tempfile.TemporaryDirectory(prefix="released-surface-") as folder:
        machine = kind(Path(folder), Path.cwd())
        try:
            return work(machine)
        finally:
            while machine.started:  # The store stops last, or the other servers would wait for it.
                machine.stop(machine.started[-1], clean=False)


def everything(known):
    with tempfile.TemporaryDirectory(prefix="released-home-") as home:
        common.forget_settings(Path(home))
        try:  # The fork server serves only the main thread.
            first = in_folder(Machine, lambda machine: collect(machine, known))
            second = in_folder(common.Cloud, lambda cloud: surface.collect(cloud, shape, metrics, open_api))
            return json.loads(json.dumps(first | second))
        except Wrong as error:
            sys.exit(f"released surface: cannot be collected: {error}")


def steady(one, other):
    """Keep only the parts that two runs have in common, because the rest depends on timing."""
    if not (isinstance(one, dict) and isinstance(other, dict)):
        return one if one == other else "null"
    return {name: steady(value, other[name]) for name, value in one.items() if name in other}


def main(write):
    version = __version__
    promises = {file.stem: json.loads(file.read_text()) for file in sorted(HERE.glob("surfaces/*.json"))}
    known = {"JSON gateway": {path: True for promise in promises.values() for path in promise["JSON gateway"]}}
    if write and version in promises:
        sys.exit(f"released surface: {version} is released; its promise stays as it is")
    found = everything(known)
    if write:
        file, found = HERE / "surfaces" / f"{version}.json", steady(found, everything(known))
        file.write_text(json.dumps(found, indent=1, ensure_ascii=False, sort_keys=True) + "\n")
        print(f"released surface: {count(found)} facts written to {file.name}")
        return 0
    broken = False
    for version, promise in promises.items():
        problems = list(compare(promise, found))
        print(*problems, sep="\n", end="\n" if problems else "")
        print(f"released surface of {version}: {len(problems)} of {count(promise)} facts gone or changed")
        broken |= bool(problems)
    return 1 if broken else 0


if __name__ == "__main__":
    if sys.argv[1:2] == ["--introspect"]:
        api = {"commands": commands(), "Python": python_api(), "gRPC": grpc_services(sys.argv[2])}
        print(json.dumps(api))
    else:
        sys.exit(main(sys.argv[1:] == ["--write"]))
