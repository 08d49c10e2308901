"""Plants many bugs in one process, each behind a switch, while their modules are imported."""

import ast
import importlib.machinery
import importlib.util
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, NamedTuple

from tools.long_command import ROOT

PACKAGE = ROOT / "src" / "plasmacloud"
_SWITCH = "__is_planted__"

Switch = Callable[[str], bool]
"""Is called with a bug's name whenever the bug would take effect, and returns whether it does."""
_Path = tuple[tuple[str, int | None], ...]


class Bug(NamedTuple):
    """An entry of planted.toml, which explains the fields."""

    profile: str = "disks"
    file: str = ""
    correct: str = ""
    wrong: str = ""
    when: str = "True"
    missed: str = ""
    detected_by: str = ""


def _children(node: ast.AST) -> dict[tuple[str, int | None], Any]:
    fields = dict(ast.iter_fields(node))
    listed = {(name, at): it for name, each in fields.items() if isinstance(each, list) for at, it in enumerate(each)}
    return {(name, None): it for name, it in fields.items() if not isinstance(it, list)} | listed


def _text(value: object) -> str:
    return ast.dump(value) if isinstance(value, ast.AST) else repr(value)


def _difference(correct: Any, wrong: Any) -> tuple[_Path, ast.AST] | None:
    """Return the path of the smallest expression or statement that covers the difference, and its wrong version."""
    if type(correct) is type(wrong) and isinstance(correct, ast.AST):
        ours, theirs = _children(correct), _children(wrong)
        differing = [key for key in ours if _text(ours[key]) != _text(theirs.get(key))]
        is_single = ours.keys() == theirs.keys() and len(differing) == 1
        if is_single and (inner := _difference(ours[differing[0]], theirs[differing[0]])):
            return (differing[0], *inner[0]), inner[1]
    is_whole = isinstance(correct, ast.expr | ast.stmt) and not isinstance(correct, ast.Slice | ast.Starred)
    return ((), wrong) if is_whole and isinstance(wrong, ast.expr | ast.stmt) else None


def planted_tree(source: str, bugs: Mapping[str, Bug]) -> ast.Module:
    """Return a module with these bugs behind their switches. Raises `SystemExit` if one no longer fits the source."""
    tree, places = ast.parse(source), []
    for name, bug in bugs.items():
        is_unique = source.count(bug.correct) == 1
        if not (is_unique and (place := _difference(tree, ast.parse(source.replace(bug.correct, bug.wrong))))):
            raise SystemExit(f"{name}: {bug.file} must contain {bug.correct!r} once, within one statement; reword it")
        if isinstance(place[1], ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef) or len(place[0]) < 2:
            raise SystemExit(f"{name} must replace one statement or expression in a function; `pass` removes one")
        places.append((*place, ast.parse(f"({bug.when}) and {_SWITCH}({name!r})", mode="eval").body))
    for (*path, (field, at)), wrong, test in sorted(places, key=lambda place: -len(place[0])):
        parent: Any = tree
        for key in path:
            parent = _children(parent)[key]
        old = _children(parent)[field, at]
        new: Any = ast.If(test, [wrong], [old]) if isinstance(wrong, ast.stmt) else ast.IfExp(test, wrong, old)  # type: ignore[arg-type]
        if at is None:
            setattr(parent, field, ast.copy_location(new, old))
        else:
            getattr(parent, field)[at] = ast.copy_location(new, old)
    return tree


def plant(bugs: Mapping[str, Bug], switch: Switch) -> None:
    """Plant the bugs that name a file. None of those files may have been imported yet."""
    trees = {
        PACKAGE / file: planted_tree((PACKAGE / file).read_text(), {n: it for n, it in bugs.items() if it.file == file})
        for file in {bug.file for bug in bugs.values() if bug.file}
    }

    class Loader(importlib.machinery.SourceFileLoader):
        def get_code(self, fullname: str) -> CodeType:
            return compile(trees[Path(self.path)], self.path, "exec", dont_inherit=True)

        def exec_module(self, module: ModuleType) -> None:
            vars(module)[_SWITCH] = switch
            super().exec_module(module)

    class Finder:
        @staticmethod
        def find_spec(name: str, _path: Sequence[str] | None, _target: object = None) -> Any:
            file = PACKAGE.parent / f"{name.replace('.', '/')}.py"
            return (
                importlib.util.spec_from_file_location(name, file, loader=Loader(name, str(file)))
                if file in trees
                else None
            )

    sys.meta_path.insert(0, Finder())
