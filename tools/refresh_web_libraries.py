"""Copy the console's JavaScript libraries, unmodified, from their npm packages into console/web/vendor/.

    python tools/refresh_web_libraries.py                 # the versions in the manifest; their hashes must match
    python tools/refresh_web_libraries.py uplot@1.6.32    # move a library to another version

Packages are fetched with `npm pack`, from the registry that npm is configured to use. None of their code is run.
"""

import argparse
import hashlib
import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
from base64 import b64encode
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

VENDOR = Path(__file__).resolve().parents[1] / "src/plasmacloud/console/web/vendor"
MANIFEST = VENDOR / "manifest.json"
LIBRARIES = {
    "@xterm/xterm": ("xterm", ("LICENSE", "lib/xterm.mjs", "css/xterm.css")),
    "@xterm/addon-fit": ("xterm-addon-fit", ("LICENSE", "lib/addon-fit.mjs")),
    "@novnc/novnc": ("novnc", ("AUTHORS", "LICENSE.txt", "docs/LICENSE.[MB]*", "core/*", "vendor/*")),
    "uplot": ("uplot", ("LICENSE", "dist/uPlot.esm.js", "dist/uPlot.min.css")),
}
"""The folder of each package, and the files that the console needs from it."""


def fetch(package: str, version: str) -> tuple[dict[str, Any], dict[str, bytes]]:
    """Return a package's manifest entry, and the content of the needed files by their paths below `VENDOR`."""
    folder, patterns = LIBRARIES[package]
    with tempfile.TemporaryDirectory() as scratch:
        command = ["npm", "pack", "--silent", "--ignore-scripts", f"{package}@{version}"]
        subprocess.run(command, cwd=scratch, check=True, stdout=subprocess.DEVNULL, timeout=300)
        (tarball,) = Path(scratch).glob("*.tgz")
        integrity = "sha512-" + b64encode(hashlib.sha512(tarball.read_bytes()).digest()).decode()
        with tarfile.open(tarball) as archive:
            content = {
                member.name.removeprefix("package/"): file.read()
                for member in archive
                if member.isfile() and ".." not in member.name.split("/") and (file := archive.extractfile(member))
            }
    if missing := [pattern for pattern in patterns if not any(fnmatch(name, pattern) for name in content)]:
        sys.exit(f"{package}@{version} has no {', '.join(missing)}; adjust LIBRARIES")
    files = {f"{folder}/{name}": content[name] for name in sorted(content) if any(fnmatch(name, p) for p in patterns)}
    described = json.loads(content["package.json"])
    hashes = {name: hashlib.sha256(data).hexdigest() for name, data in files.items()}
    entry = {"version": described["version"], "license": described["license"], "integrity": integrity, "sha256": hashes}
    return entry, files


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("versions", nargs="*", metavar="PACKAGE@VERSION")
    wanted = dict(each.rpartition("@")[::2] for each in parser.parse_args().versions)
    if unknown := wanted.keys() - LIBRARIES.keys():
        parser.error(f"unknown package {min(unknown)!r}; give NAME@VERSION for one of: {', '.join(LIBRARIES)}")
    if shutil.which("npm") is None:
        sys.exit("npm is not installed")
    pinned = json.loads(MANIFEST.read_text()) if MANIFEST.exists() else {}
    manifest, files = {}, dict[str, bytes]()
    for package in LIBRARIES:
        before = pinned.get(package, {})
        entry, content = fetch(package, wanted.get(package) or before["version"])
        if entry["version"] == before.get("version") and entry["integrity"] != before["integrity"]:
            sys.exit(f"{package}@{entry['version']} differs from the pinned package; nothing was changed")
        manifest[package] = entry
        files |= content
        print(f"{package} {entry['version']} ({entry['license']}): {len(content)} files")
    for folder, _ in LIBRARIES.values():
        shutil.rmtree(VENDOR / folder, ignore_errors=True)
    for name, data in files.items():
        (VENDOR / name).parent.mkdir(parents=True, exist_ok=True)
        (VENDOR / name).write_bytes(data)
    MANIFEST.write_text(json.dumps(manifest, indent=1) + "\n")


if __name__ == "__main__":
    main()
