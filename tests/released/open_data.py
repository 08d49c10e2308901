#!/usr/bin/env python3
"""Open what users stored with released versions, with the PlasmaCloud of the checkout in the current directory.

    python tests/released/open_data.py [VERSION/NAME ...]      # from the project's root; default: all archives

Each archive below data/ is unpacked into a temporary directory and opened only with what users have: `./dev plasma`,
HTTP, SQL and a guest's console. The program prints a line for each archive, and exits with 0 only if all of them open.

The founders' addresses are part of a cluster's identity. The archives use addresses in 127.91.0.0/16, where nothing
else listens, so they need not be rewritten. Two runs at the same time wait for each other.
"""

import contextlib
import importlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from archives import DATA, unpack
from components import COMPONENTS
from components.common import Cloud, forget_settings, last_logs
from core import KINDS
from user_machine import Machine, Wrong, wait_for

TURNSTILE = ("127.91.0.1", 14399)


def open_archive(archive, top):
    """Check one archive in the directory ``top`` and return a summary of what it holds."""
    expected = json.loads((archive / "expected.json").read_text())
    forget_settings(top / "home")
    if archive.name in COMPONENTS:
        machine, check = Cloud(top, Path.cwd()), importlib.import_module(f"components.{archive.name}").check
    else:
        machine, check = Machine(top / "content", Path.cwd()), KINDS[expected["kind"]]
    try:
        unpack(archive, top / "content", expected["files"])
        return check(machine, expected)
    except Exception:
        print(last_logs(machine.folder), file=sys.stderr)
        raise
    finally:
        for process in reversed([*machine.started]):
            with contextlib.suppress(Wrong):
                machine.stop(process, clean=False)


def opens(name):
    """Print the result for one archive and return whether it opened."""
    with tempfile.TemporaryDirectory(prefix="released-") as top, socket.socket() as turn:
        try:
            wait_for("another run ends", lambda: turn.bind(TURNSTILE) or True, seconds=240)
            print(f"{name}: {open_archive(DATA / name, Path(top))}", flush=True)
        except Exception as error:  # noqa: BLE001 - any error means that the archive did not open
            print(f"{name}: FAILED: {error if isinstance(error, Wrong) else repr(error)}", flush=True)
            return False
    return True


def main(names):
    if not os.access("dev", os.X_OK):
        sys.exit("released data: run this program in a checkout of PlasmaCloud, where ./dev is")
    known = sorted(str(file.parent.relative_to(DATA)) for file in DATA.glob("*/*/expected.json"))
    if unknown := set(names) - set(known):
        sys.exit(f"released data: there is no {', '.join(sorted(unknown))}; the archives are {', '.join(known)}")
    subprocess.run(["./dev", "plasma", "version"], stdout=subprocess.DEVNULL, check=True)  # sets .venv up, if need be
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    results = [opens(name) for name in names or known]
    print(f"released data: {sum(results)} of {len(results)} open")
    return 0 if results and all(results) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
