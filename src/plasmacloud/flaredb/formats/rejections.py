"""The record of the lines that a text parser has skipped."""

from typing import Final

_NAMED: Final = 5


class Rejections:
    """The skipped lines of one request or file. The string names the first few, and is empty if there are none.

    ``text_fields`` counts the string fields of valid lines, which are dropped. ``collisions`` counts the samples
    that were replaced because timestamps are truncated to milliseconds.
    """

    def __init__(self) -> None:
        self.count = self.text_fields = self.collisions = 0
        self._reasons: list[str] = []

    def add(self, line: int, why: str) -> None:
        """Note that a line was skipped."""
        self.count += 1
        if self.count <= _NAMED:
            self._reasons.append(f"line {line}: {why}")

    def losses(self) -> str:
        """Describe everything that was not kept, or return an empty string."""
        losses = (
            str(self),
            self.text_fields and f"{self.text_fields} text fields were dropped, because FlareDB stores only numbers",
            self.collisions and f"{self.collisions} samples were replaced by others of the same series and millisecond",
        )
        return "; ".join(each for each in losses if each)

    def __str__(self) -> str:
        return "; ".join(self._reasons) + (f"; and {self.count - _NAMED} more lines" if self.count > _NAMED else "")
