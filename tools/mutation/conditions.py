"""Puts each term of a source file's conditions behind a run-time switch.

A switch drops one operand of ``and`` or ``or``, drops one filter of a comprehension, or forces a conditional expression
to one of its two sides. A term that only guards the use of an optional value gets no switch, since mypy demands it.
"""

import ast

from tools.mutation.sites import Site, Switches


def instrument_conditions(file: str, source: str, first_number: int) -> tuple[str, list[Site]]:
    """Return the source with its switches, and its sites, which are numbered from ``first_number``."""
    switches = _TermSwitches(file, first_number)
    return ast.unparse(switches.visit(ast.parse(source))), switches.sites


class _TermSwitches(Switches):
    _dereferenced: frozenset[str] = frozenset()

    def _visit_function(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> ast.AST:
        outer = self._dereferenced
        self._dereferenced = frozenset(ast.unparse(it.value) for it in ast.walk(node) if isinstance(it, ast.Attribute))
        self.visit_scope(node)
        self._dereferenced = outer
        return node

    visit_FunctionDef = visit_AsyncFunctionDef = _visit_function

    def visit_Assert(self, node: ast.Assert) -> ast.AST:
        return node

    def visit_BoolOp(self, node: ast.BoolOp) -> ast.AST:
        node.values = [self._forced(term, isinstance(node.op, ast.And)) for term in node.values]
        return node

    def visit_comprehension(self, node: ast.comprehension) -> ast.AST:
        node.iter = self.visit(node.iter)
        node.ifs = [self.visit(it) if isinstance(it, ast.BoolOp) else self._forced(it, True) for it in node.ifs]
        return node

    def visit_IfExp(self, node: ast.IfExp) -> ast.AST:
        node.test = self._forced(node.test, True, False)
        node.body, node.orelse = self.visit(node.body), self.visit(node.orelse)
        return node

    def _forced(self, term: ast.expr, *values: bool) -> ast.expr:
        """Return the term with a switch for each value that replaces it."""
        text = ast.unparse(term).replace("[", "(").replace("]", ")")  # Brackets would be patterns in the settings.
        values = tuple(value for value in values if not self._admits_none(term, value))
        switched: ast.expr = self.visit(term)
        for value in values if self.scope else ():  # No switch can change what ran at import.
            switched = self.switch("condition", f"{text} = {value}", term.lineno, ast.Constant(value), switched)
        return switched

    def _admits_none(self, term: ast.expr, value: bool) -> bool:
        """Return whether the term with this value would let the function read an attribute of None."""
        match term:
            case ast.Compare(
                left=subject, ops=[ast.Is() | ast.IsNot() as test], comparators=[ast.Constant(value=None)]
            ):
                name = subject.target if isinstance(subject, ast.NamedExpr) else subject
                return value == isinstance(test, ast.IsNot) and ast.unparse(name) in self._dereferenced
        return False
