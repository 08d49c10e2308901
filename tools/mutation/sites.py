"""Finds the sync calls and permission checks in a source file, and puts each behind a run-time switch."""

import ast
import re
from collections import Counter
from dataclasses import dataclass

KINDS = ("sync", "permission", "condition")

_NOTHING = "lambda *_, **__: None"
_SYNCS = {
    r"(.*\.)?(f(data)?sync|_?sync_director(y|ies)|sync_path|flush_and_wait)|.*\.sync": _NOTHING,
    r".*\.sync_then": "lambda done: done(None)",
    r"write_durably": "lambda path, data, mode=0o600: (path.touch(mode), path.write_bytes(data))",
    r"create_directory_durably": "lambda path, mode=0o777: path.mkdir(mode, parents=True, exist_ok=True)",
    r".*(RWF|O)_DSYNC": "0",
}
"""What replaces a name that is called or passed as an argument, by the pattern of the name.

Where other components use the same name for something else, the pattern has the form ``FILE::NAME``.
"""
_REFUSALS = {
    r"(?!reserve\.)(.*\.)?(require(_in|_lasting|_no_gain)?|authorize(_adoption)?)": _NOTHING,
    r"_?admit(_monitor|_scraper)?|.*(authenticator\.admit|_admit_by_token)|Authenticator\(.*\)\.admit": _NOTHING,
    r"require_bucket_admin|_authorize_restore|_check_(own|ours)|calling_member|refuse_web_pages": _NOTHING,
    r".*users\.check_(read|write|root)|self\._check_owner_or_root": _NOTHING,
    r"chainfire/.*::(check_(put|delete|txn|lease|lease_keys)|_check_operations)": _NOTHING,
}
"""The same for permission checks that are statements."""
_AWAITED_REFUSALS = {
    r"_admit|(self\.)?_authorize|.*identities\.admit|.*\.check_(peer|password|factors)|.*second_factors\.check": (
        "lambda *_, **__: __import__('asyncio').sleep(0)"
    ),
}
"""The same for permission checks that are awaited as statements."""
_QUERIES = {
    r"(.*\.)?(may|may_in|may_grant|_may_somewhere|_iam_allows|sees_\w+)": "lambda *_, **__: True",
    r".*(verifier|identities)\.decide|decide_for": "lambda *_: __import__('types').SimpleNamespace(allowed=True)",
    r".*roster.*\.admits|acl\.allows|still_admitted": "lambda *_, **__: True",
    r"chainfire/services/.*::.*\.covers": "lambda *_: True",
    r"chainfire/services/.*::self\._admit": _NOTHING,
    r"visible_network_record": "lambda key, value, *_: value",
    r"visible_\w+": "lambda everything, *_, **__: everything",
}
"""The same for permission checks whose result is used."""
_KEYWORDS = re.compile(
    r"(?<!a)sync|datasync|SYNC|durably|flush_and|require[(_]|authorize|may[(_]|_allows|sees_|visible_"
    r"|\.allow|admit|check_|covers|calling_member|refuse_web_pages"
)
"""Every pattern above contains one of these. Files without any are not parsed."""


@dataclass(frozen=True)
class Site:
    """A call or term that can be removed. Its name, ``FILE::FUNCTION::TEXT``, has ``#2`` and so on for repetitions."""

    number: int
    kind: str
    file: str
    line: int
    name: str


def instrument(file: str, source: str, first_number: int) -> tuple[str, list[Site]]:
    """Return the source with its switches, and its sites, which are numbered from ``first_number``."""
    if not _KEYWORDS.search(source):
        return source, []
    switches = _CallSwitches(file, first_number)
    tree = switches.visit(ast.parse(source))
    return ast.unparse(tree) if switches.sites else source, switches.sites


class Switches(ast.NodeTransformer):
    """The base of the transformers, which names and numbers the sites."""

    def __init__(self, file: str, first_number: int) -> None:
        self.sites: list[Site] = []
        self._file, self._first_number = file, first_number
        self.scope: list[str] = []
        self._seen: Counter[str] = Counter()

    def visit_scope(self, node: ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef) -> ast.AST:
        self.scope.append(node.name)
        self.generic_visit(node)
        self.scope.pop()
        return node

    visit_FunctionDef = visit_AsyncFunctionDef = visit_ClassDef = visit_scope

    def switch(self, kind: str, text: str, line: int, mutant: ast.expr, original: ast.expr) -> ast.expr:
        """Add a site, and return the expression that chooses between its two forms."""
        name, number = f"{self._file}::{'.'.join(self.scope)}::{text}", self._first_number + len(self.sites)
        self._seen[name] += 1
        suffix = f"#{self._seen[name]}" if self._seen[name] > 1 else ""
        self.sites.append(Site(number, kind, self._file, line, name + suffix))
        is_removed = ast.parse(f"__import__('mutation_switch').is_removed({number})", mode="eval").body
        return ast.IfExp(is_removed, mutant, original)


class _CallSwitches(Switches):
    def visit_Expr(self, node: ast.Expr) -> ast.AST:
        self.generic_visit(node)
        if isinstance(node.value, ast.Call):
            node.value.func = self._switch(node.value.func, "permission", _REFUSALS)
        elif isinstance(node.value, ast.Await) and isinstance(call := node.value.value, ast.Call):
            call.func = self._switch(call.func, "permission", _AWAITED_REFUSALS)
        return node

    def visit_Call(self, node: ast.Call) -> ast.AST:
        self.generic_visit(node)
        node.func = self._switch(self._switch(node.func, "sync", _SYNCS), "permission", _QUERIES)
        node.args = [self._switch(argument, "sync", _SYNCS) for argument in node.args]
        return node

    def _matches(self, pattern: str, callee: str) -> bool:
        return bool(re.fullmatch(pattern, f"{self._file}::{callee}" if "::" in pattern else callee))

    def _switch(self, node: ast.expr, kind: str, replacements: dict[str, str]) -> ast.expr:
        if not isinstance(node, ast.Name | ast.Attribute):
            return node
        callee = ast.unparse(node)
        replacement = next((new for pattern, new in replacements.items() if self._matches(pattern, callee)), None)
        if replacement is None:
            return node
        return self.switch(kind, callee, node.lineno, ast.parse(replacement, mode="eval").body, node)
