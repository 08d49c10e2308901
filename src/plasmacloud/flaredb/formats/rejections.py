"""The record of the lines that a text parser has skipped."""

from typing import Final

_NAMED: Final = 5


class Rejections:
    """The skipped lines of one request or file. The string names the first few, and is empty if there are none.

    ``text_fields`` counts the string fields of valid lines, which are dropped without being an error.
    """

    def __init__(self) -> None:
        self.count = self.text_fields = 0
        self._reasons: list[str] = []

    def add(self, line: int, why: str) -> None:
        """Note that a line was skipped."""
        self.count += 1
        if self.count <= _NAMED:
            self._reasons.append(f"line {line}: {why}")

    def __str__(self) -> str:
        return "; ".join(self._reasons) + (f"; and {self.count - _NAMED} more lines" if self.count > _NAMED else "")
