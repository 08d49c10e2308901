"""Selects the lines of ``requirements.lock`` that a server needs: the product's dependencies and FlareDB's."""

import re
import tomllib
from importlib import metadata

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from tools.package.programs import REPOSITORY

from plasmacloud.base.errors import PlasmaError

EXTRA = "flaredb"


def server_lock() -> str:
    """Return a requirements file with versions and hashes for this interpreter. Raises `PlasmaError`."""
    entries = {}
    for entry in re.split(r"\n(?=\S)", (REPOSITORY / "requirements.lock").read_text().strip()):
        requirement = Requirement(entry.partition("\\")[0])
        if requirement.marker is None or requirement.marker.evaluate():
            entries[canonicalize_name(requirement.name)] = entry
    needed = _needed()
    if unlocked := sorted(needed - entries.keys()):
        raise PlasmaError(f"requirements.lock lacks {', '.join(unlocked)}", hint="./dev lock")
    return "".join(f"{entries[name]}\n" for name in sorted(needed))


def _needed() -> set[str]:
    """Return the names of all direct and indirect dependencies, as the packages in this environment declare them."""
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
    pending = [(line, "") for line in project["dependencies"] + project["optional-dependencies"][EXTRA]]
    seen: set[tuple[str, str]] = set()
    while pending:
        line, extra_of_parent = pending.pop()
        requirement = Requirement(line)
        if requirement.marker is not None and not requirement.marker.evaluate({"extra": extra_of_parent}):
            continue
        name = canonicalize_name(requirement.name)
        for extra in ("", *requirement.extras):
            if (name, extra) not in seen:
                seen.add((name, extra))
                pending += [(each, extra) for each in metadata.requires(name) or ()]
    return {name for name, _ in seen}
