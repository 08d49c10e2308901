"""The static files of the console: our own in ``static/``, and third-party libraries in ``vendor/``."""

import hashlib
from collections.abc import Iterator, Mapping
from importlib.resources import files
from importlib.resources.abc import Traversable
from typing import Final

from plasmacloud.base.markup import el
from plasmacloud.operations.health.verdict import Level

_SVG: Final = "http://www.w3.org/2000/svg"
_TYPES: Final = {"css": "text/css", "js": "text/javascript", "mjs": "text/javascript", "svg": "image/svg+xml"}


def _icon(level: Level, colour: str) -> str:
    """Render the favicon, which shows the cluster's status even in a background tab."""
    stroke = {Level.PASS: "M4 9l3 3 5-8", Level.WARN: "M8 3v6M8 11.5v1.5", Level.FAIL: "M4 4l8 8M12 4l-8 8"}[level]
    path = el("path", d=stroke, stroke="white", stroke_width="2", fill="none")
    return el("svg", el("rect", width="16", height="16", rx="3", fill=colour), path, xmlns=_SVG, viewBox="0 0 16 16")


def _walk(folder: Traversable, prefix: str) -> Iterator[tuple[str, bytes]]:
    for entry in sorted(folder.iterdir(), key=lambda each: each.name) if folder.is_dir() else ():
        if entry.is_dir():
            yield from _walk(entry, f"{prefix}{entry.name}/")
        else:
            yield prefix + entry.name, entry.read_bytes()


def _load() -> dict[str, tuple[str, bytes]]:
    here = files("plasmacloud.console.web")
    found = dict(_walk(here / "static", "")) | dict(_walk(here / "vendor", "vendor/"))
    found["console.css"] = (files("plasmacloud.base") / "colours.css").read_bytes() + found["console.css"]
    for level, colour in ((Level.PASS, "#17724a"), (Level.WARN, "#8a5a00"), (Level.FAIL, "#b3261e")):
        found[f"{level.value}.svg"] = _icon(level, colour).encode()
    return {name: (_TYPES.get(name.rpartition(".")[2], "text/plain"), content) for name, content in found.items()}


ASSETS: Final[Mapping[str, tuple[str, bytes]]] = _load()
"""The media type and content of each file, by its name in URLs."""
VERSION: Final = hashlib.sha256(b"".join(content for _, content in ASSETS.values())).hexdigest()[:12]
"""A hash of the assets. A page that was opened before an upgrade reloads when it changes."""


def asset_url(name: str) -> str:
    """Return the URL of a static file. The version is in the path, so that relative imports carry it too."""
    return f"/assets/{VERSION}/{name}"
