"""The facts on which a stored report and a recomputed one must agree: verdicts, counts and outages, not wording.

Reports outlive the version that wrote them. A later version may change wording, add checks and change the page layout;
none of that invalidates an old run.
"""

from typing import Any

from plasmacloud.verify.checks import Verdict

_VERDICTS = frozenset(verdict.value for verdict in Verdict)
_OUTAGES = "rto_ms"
"""The only distribution that is compared, because its meaning never changes."""
_LEFT_OUT = ("run", "summaries")


def difference(stored: Any, again: Any) -> str | None:
    """Describe the first difference between two reports decoded from JSON, or return None.

    A check that appears in only one of the reports does not count as a difference.
    """
    before, after = facts(stored), facts(again)
    for name, value in before.items():
        if name in after and after[name] != value:
            said = f"the report says {value}, the evidence {after[name]}"
            if name == "verdict":
                return said
            return f"{name} differs" if isinstance(value, list) else f"{name}: {said}"
    return None


def facts(report: Any) -> dict[str, Any]:
    """Return the comparable facts of a report, keyed by their path in it."""
    found: dict[str, Any] = {}
    _collect(report, "", found)
    return found


def _collect(value: Any, place: str, found: dict[str, Any]) -> None:
    if isinstance(value, dict):
        for key, each in value.items():
            if key == _OUTAGES:
                found[f"{place} {key}".strip()] = each
            elif key not in _LEFT_OUT:
                _collect(each, f"{place} {key}".strip(), found)
    elif isinstance(value, list):
        named = {_name(each): each for each in value if isinstance(each, dict)}
        if place == "results":
            found["scenarios"] = list(named)
            place = ""
        for name, each in named.items():
            _collect(each, f"{place} {name}".strip(), found)
    elif isinstance(value, int) or value in _VERDICTS:
        found[place] = value


def _name(part: dict[str, Any]) -> str:
    if "scenario" in part:
        return f"{part.get('target')}/{part['scenario']}"
    return str(part.get("id") or part.get("name"))
