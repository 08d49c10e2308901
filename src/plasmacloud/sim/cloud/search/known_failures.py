"""The defects that the simulator finds and that are not fixed yet. A campaign counts them and continues.

A failure is known only if it breaks one of an entry's rules after the run has reached the state that causes the defect.
Any other failure of that run, and the same failure in any other run, is new. Each entry has a case of its name in
``tests/sim/cloud/known``, which must still fail. Move that case to ``fixed`` together with the fix.
"""

from collections.abc import Collection
from typing import NamedTuple


class KnownFailure(NamedTuple):
    rules: tuple[str, ...]
    cause: str  # a state of `Cloud.note`, or empty if the rule alone identifies the defect


KNOWN_FAILURES: dict[str, KnownFailure] = {}


def known_failure(rule: str, states: Collection[str]) -> str:
    """Return the name of the known failure that explains a broken rule, or an empty string."""
    return next((name for name, it in KNOWN_FAILURES.items() if rule in it.rules and it.cause in ("", *states)), "")
