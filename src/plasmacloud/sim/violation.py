"""The exception that ends a run when a rule is violated."""


class Violation(Exception):
    """A violated simulator rule. ``rule`` is the name of the rule."""

    def __init__(self, rule: str, text: str) -> None:
        super().__init__(f"{rule}: {text}")
        self.rule = rule
