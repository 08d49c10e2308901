"""Print the commands, the environment variables and the given Python names. This runs as a process of its own."""

import contextlib
import importlib
import inspect
import json
import re
import sys
from importlib.metadata import entry_points
from pathlib import Path

import click


def describe_parameter(parameter, ctx, place):
    """Yield words such as `--stopped`, `--disk=`, `--disk…` (repeatable), `-o=json`, `argument1=` and `!argument1`."""
    if isinstance(parameter, click.Argument):
        names = [f"argument{place}"]
    else:  # The help omits hidden flags, and the former names of visible ones.
        names = re.findall(r"(?<!\S)--?\w[\w-]*", (parameter.get_help_record(ctx) or [""])[0])
    for name in names:
        yield name if getattr(parameter, "is_flag", False) else f"{name}="
        if parameter.multiple or parameter.nargs == -1:
            yield f"{name}…"
    for name in names[-1:]:
        yield from (f"{name}={getattr(each, 'value', each)}" for each in getattr(parameter.type, "choices", ()))
        if parameter.required:
            yield f"!{name}"


def walk(command, name, parent, commands, variables):
    ctx = click.Context(command, info_name=name, parent=parent, **command.context_settings)
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    words = commands[ctx.command_path] = []
    for each in command.params:
        words += describe_parameter(each, ctx, each in arguments and arguments.index(each) + 1)
        variables.update([each.envvar] if isinstance(each.envvar, str) else each.envvar or ())
        if getattr(each, "allow_from_autoenv", False) and ctx.auto_envvar_prefix:
            variables.add(f"{ctx.auto_envvar_prefix}_{each.name.upper()}")
    for child in command.list_commands(ctx) if isinstance(command, click.Group) else ():
        if not (inner := command.get_command(ctx, child)).hidden:
            walk(inner, child, ctx, commands, variables)


def describe_call(name, function):
    """Yield `NAME(timeout=)` for each keyword, and a word with ! for each argument that must be given."""
    with contextlib.suppress(TypeError, ValueError):
        parameters = [each for each in inspect.signature(function).parameters.values() if each.name != "self"]
        for place, each in enumerate(parameters, 1):
            if each.default is not each.empty or each.kind is each.KEYWORD_ONLY:
                yield f"{name}({each.name}=)"
            if each.default is each.empty and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
                yield f"!{name}({each.name if each.kind is each.KEYWORD_ONLY else place})"


def describe_class(cls, public):
    yield from (f"is-a-{base.__name__}" for base in cls.__mro__[1:] if base in public or base is TimeoutError)
    yield from (f"{name}={each.value}" for name, each in getattr(cls, "__members__", {}).items())
    for base in (each for each in cls.__mro__ if each.__module__.startswith("plasmacloud")):
        names = {*vars(base), *vars(base).get("__annotations__", {})}
        with contextlib.suppress(OSError, TypeError):
            names.update(re.findall(r"\bself\.(\w+)", inspect.getsource(base)))
        for name in (each for each in names if each[0] != "_"):
            yield name
            if inspect.isroutine(method := getattr(cls, name, None)):
                yield from describe_call(name, method)
    if not issubclass(cls, BaseException):
        yield from (word for word in describe_call("", cls) if word[0] != "!")  # A response may get more fields.


def python_names(wanted):
    values = {}
    for path, name in wanted:
        with contextlib.suppress(ImportError, AttributeError):
            module = importlib.import_module(path)
            own = [
                name for name, it in vars(module).items() if name[0] != "_" and getattr(it, "__module__", "") == path
            ]
            for each in getattr(module, "__all__", own) if name == "*" else [name]:
                values[f"{path}.{each}"] = getattr(module, each)
    classes = [each for each in values.values() if inspect.isclass(each)]
    return {
        name: sorted({*(describe_class(it, classes) if inspect.isclass(it) else describe_call("", it))})
        for name, it in values.items()
    }


(entry,) = entry_points(group="console_scripts", name="plasma")
root = next(each for each in vars(importlib.import_module(entry.module)).values() if isinstance(each, click.Group))
source = "\n".join(file.read_text() for file in Path("src").rglob("*.py"))
commands, variables = {}, {*re.findall(r"\"(PLASMA_[A-Z_]+[A-Z]|NO_COLOR)\"", source)}
walk(root, "plasma", None, commands, variables)
found = {
    "commands": commands,
    "environment": dict.fromkeys(variables, ()),
    "Python": python_names(json.loads(sys.argv[1])),
}
print(json.dumps(found))
