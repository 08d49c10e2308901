"""The console's third-party libraries are the pinned files, with their licences, and load nothing from outside."""

import hashlib
import json
import posixpath
import re

from plasmacloud.console.web.assets import ASSETS

MANIFEST = json.loads(ASSETS["vendor/manifest.json"][1])
IMPORT = re.compile(rb"""^\s*(?:import|export)\b[^;"'()]*["']([^"']+)["']|\bimport\(["']([^"']+)["']""", re.MULTILINE)


def test_the_served_files_are_exactly_those_of_the_manifest() -> None:
    pinned = {f"vendor/{name}": digest for entry in MANIFEST.values() for name, digest in entry["sha256"].items()}
    served = {
        name: hashlib.sha256(content).hexdigest()
        for name, (_, content) in ASSETS.items()
        if name.startswith("vendor/") and name != "vendor/manifest.json"
    }
    assert served == pinned, "run tools/refresh_web_libraries.py; never edit a vendored file"


def test_each_library_has_an_exact_version_and_its_licence() -> None:
    assert MANIFEST.keys() == {"@xterm/xterm", "@xterm/addon-fit", "@novnc/novnc", "uplot"}
    for entry in MANIFEST.values():
        assert re.fullmatch(r"\d+\.\d+\.\d+", entry["version"])
        assert any(name.partition("/")[2].startswith("LICENSE") for name in entry["sha256"])


def test_every_imported_module_is_served_by_the_console() -> None:
    imported = {
        posixpath.normpath(posixpath.join(posixpath.dirname(name), target))
        for name, (kind, content) in ASSETS.items()
        if kind == "text/javascript"
        for found in IMPORT.findall(content)
        if (target := b"".join(found).decode()).endswith("js")
    }
    assert {"vendor/xterm/lib/xterm.mjs", "vendor/novnc/core/rfb.js"} <= imported <= ASSETS.keys()
