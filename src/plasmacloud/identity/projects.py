"""The full names of objects that belong to projects.

An object of the project ``default`` has a plain name, as in releases without projects. Any other object has the full
name ``NAME@PROJECT``. Store keys, services, API paths and audit entries use full names.
"""

import re
from typing import Final

from plasmacloud.identity.records import DEFAULT_PROJECT, BadName

PROJECT_PATTERN: Final = r"[a-z0-9](?:[a-z0-9-]{0,30}[a-z0-9])?"
"""The names of projects that can own VMs. They become part of file names and DNS names."""
PROJECT_RULE: Final = "up to 32 lower-case letters, digits and hyphens, with a letter or digit at both ends"
SUFFIX_PATTERN: Final = rf"(?:@{PROJECT_PATTERN})?"
"""Append this to the pattern of a plain name to match full names."""


def qualify(name: str, project: str) -> str:
    """Return the full name of ``name`` as seen from ``project``. A name that states its project keeps it."""
    if not name or "@" in name:
        return name.removesuffix(f"@{DEFAULT_PROJECT}") if name.count("@") == 1 else name
    return name if project in ("", DEFAULT_PROJECT) else f"{name}@{project}"


def project_of(full_name: str) -> str:
    """Return the project that owns an object."""
    return full_name.partition("@")[2] or DEFAULT_PROJECT


def short_name(full_name: str) -> str:
    """Return an object's name within its project."""
    return full_name.partition("@")[0]


def relative_name(full_name: str, project: str) -> str:
    """Return the shortest name that `qualify` turns into ``full_name`` in ``project``."""
    owner = project_of(full_name)
    return short_name(full_name) if owner == project or not full_name else f"{short_name(full_name)}@{owner}"


def is_full_name(name: str, plain: re.Pattern[str]) -> bool:
    """Return whether ``name`` is a full name whose first part matches ``plain``. ``NAME@default`` is not one."""
    short, at, project = name.partition("@")
    valid_project = not at or (project != DEFAULT_PROJECT and re.fullmatch(PROJECT_PATTERN, project) is not None)
    return valid_project and plain.fullmatch(short) is not None


def usable_from(full_name: str, project: str) -> bool:
    """Return whether an image is the project's own or one of ``default``, which alone can share images."""
    return project_of(full_name) in (project, DEFAULT_PROJECT)


def check_project(project: str) -> str:
    """Return the name of a project that can own VMs, images and networks, or raise `BadName`."""
    if re.fullmatch(PROJECT_PATTERN, project):
        return project
    raise BadName(f"{project!r} is not a valid name for a project", hint=f"use {PROJECT_RULE}")
