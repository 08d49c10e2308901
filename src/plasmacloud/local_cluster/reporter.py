"""The interface through which the local cluster reports to its user."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Protocol


class Table(NamedTuple):
    """Column names and rows to display."""

    header: Sequence[str]
    rows: Sequence[Sequence[object]]


class Reporter(Protocol):
    """The receiver of progress messages and of the description of the running cluster."""

    def say(self, text: str, *, color: str | None = None) -> None:
        """Report progress, a problem or a suggestion."""

    def describe(self, document: Mapping[str, Any], tables: Sequence[Table]) -> None:
        """Report the ready cluster, given both as a document for programs and as tables for people."""
