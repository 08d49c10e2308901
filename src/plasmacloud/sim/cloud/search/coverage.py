"""Records which statements and conditions of the product a run reaches, and sums that up for a campaign.

A tracer would double the cost of a run. Instead, a worker compiles these modules with one assignment before each
statement of a function, which changes neither their line numbers nor a run's trace hash.

A statement counts as reached even if one of its terms has never decided anything. So each term of a condition also has
two flags, for being true and for being false. They are numbered after the lines of their file, and steer as lines do.
"""

import ast
import functools
import importlib.machinery
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, NamedTuple

import plasmacloud

COMPONENTS = {
    "storage": ("vmc/storage/builtin/", "vmc/storage/shared/disks/"),
    "controller": ("vmc/controller/",),
    "host": ("vmc/host/",),
    "sites": ("vmc/sites/",),
    "machine stops": (
        *("cluster/supervisor/peer_wait", "cluster/supervisor/policy", "cluster/supervisor/stop_"),
        "vmc/model/last_replicas",
    ),
    "VM backups": (
        *("backup/chunks/", "backup/creation", "backup/folder", "backup/integrity", "backup/pruning"),
        *("backup/reading", "backup/retention", "backup/services/d", "backup/services/restore", "backup/services/v"),
        *("backup/holds", "backup/services/feeder", "backup/services/live_restore"),
        *("backup/management/copy", "backup/management/deletion"),
    ),
}
"""The beginnings of the paths of each component's modules."""
_PACKAGE = Path(plasmacloud.__file__).parent
_PREFIXES = tuple(f"{_PACKAGE}/{prefix}" for prefixes in COMPONENTS.values() for prefix in prefixes)
_FLAGS, _TERM = "__reached__", "__term__"
_flags: dict[str, bytearray] = {}  # by file and line: whether a statement that begins there was reached

Line = tuple[str, int]


class Function(NamedTuple):
    file: str
    name: str
    lines: list[int]


def _blocks(node: ast.AST, names: tuple[str, ...] = (), inside: str = "") -> Iterator[tuple[str, list[ast.stmt]]]:
    """Yield each list of statements that a function contains, with that function's qualified name."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        names = (*names, node.name)
        inside = "" if isinstance(node, ast.ClassDef) else ".".join(names)
    for field in ("body", "orelse", "finalbody", "handlers", "cases"):
        children = getattr(node, field, [])
        for child in children:
            yield from _blocks(child, names, inside)
        if inside and children and isinstance(children[0], ast.stmt):
            yield inside, children


def _counts(statement: ast.stmt) -> bool:
    return not (isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant))


def _flag(statement: ast.stmt) -> ast.stmt:
    at: dict[str, Any] = {"lineno": statement.lineno, "col_offset": 0}
    target = ast.Subscript(ast.Name(_FLAGS, ast.Load(), **at), ast.Constant(statement.lineno, **at), ast.Store(), **at)
    return ast.Assign([target], ast.Constant(1, **at), **at)


def _flag_terms(tree: ast.Module, count: int) -> int:
    """Number the terms of ``and``, ``or`` and conditional expressions from ``count`` on, and return the new count."""

    def flagged(term: ast.expr) -> ast.expr:
        nonlocal count
        if isinstance(term, ast.BoolOp):
            return term
        at: dict[str, Any] = {"lineno": term.lineno, "col_offset": 0}
        count += 2
        return ast.Call(ast.Name(_TERM, ast.Load(), **at), [ast.Constant(count - 2, **at), term], [], **at)

    for node in list(ast.walk(tree)):
        if isinstance(node, ast.BoolOp):
            node.values = list(map(flagged, node.values))
        elif isinstance(node, ast.IfExp):
            node.test = flagged(node.test)
    return count


def instrumented(source: bytes, path: str, scope: dict[str, Any]) -> tuple[CodeType, bytearray]:
    """Return a module's code and the flags that it sets. The code must run in ``scope``."""
    tree = ast.parse(source)
    flags = bytearray(_flag_terms(tree, source.count(b"\n") + 2))
    for _, block in _blocks(tree):
        block[:] = [new for old in block for new in ((_flag(old), old) if _counts(old) else (old,))]

    def note_term(number: int, value: object) -> object:
        flags[number + 1 if value else number] = 1
        return value

    scope.update({_FLAGS: flags, _TERM: note_term})
    return compile(tree, path, "exec", dont_inherit=True), flags


class _Loader(importlib.machinery.SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        code, flags = instrumented(self.get_data(self.path), self.path, vars(module))
        _flags[str(Path(self.path).relative_to(_PACKAGE))] = flags
        exec(code, vars(module))


class _Finder:
    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, _target: object = None) -> Any:
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name.startswith("plasmacloud.") else None
        if spec is None or not (spec.origin and spec.origin.startswith(_PREFIXES) and spec.origin.endswith(".py")):
            return None
        spec.loader = _Loader(name, spec.origin)
        return spec


def instrument() -> None:
    """Record the statements of the modules that are imported from now on."""
    sys.meta_path.insert(0, _Finder())


def reached_lines() -> dict[str, list[int]]:
    """Return the lines and the outcomes of terms that this process has reached, by file."""
    return {file: [line for line, flag in enumerate(flags) if flag] for file, flags in _flags.items() if any(flags)}


@functools.cache
def functions(component: str) -> list[Function]:
    """Return the functions of a component that have statements."""
    found: dict[tuple[str, str], set[int]] = {}
    for path in sorted(_PACKAGE.rglob("*.py")):
        if (file := str(path.relative_to(_PACKAGE))).startswith(COMPONENTS[component]):
            for name, block in _blocks(ast.parse(path.read_bytes())):
                found.setdefault((file, name), set()).update(each.lineno for each in block if _counts(each))
    return [Function(*key, sorted(lines)) for key, lines in found.items() if lines]


class Coverage:
    """``runs`` counts the runs that have reached each line."""

    def __init__(self) -> None:
        self.runs = Counter[Line]()

    def add(self, reached: Mapping[str, Sequence[int]]) -> list[Line]:
        """Count a run, and return the lines that it is the first to reach."""
        lines = [(file, line) for file, each in reached.items() for line in each]
        self.runs.update(lines)
        return [line for line in lines if self.runs[line] == 1]

    def share(self, component: str) -> float:
        """Return the share of the statements in a component's functions that were reached."""
        is_reached = [(it.file, line) in self.runs for it in functions(component) for line in it.lines]
        return sum(is_reached) / len(is_reached)

    def unreached(self, component: str) -> dict[str, list[str]]:
        """Return the names of the functions that no run has entered, by file."""
        names: dict[str, list[str]] = {}
        for file, name, lines in functions(component):
            if not any((file, line) in self.runs for line in lines):
                names.setdefault(file, []).append(name)
        return names
