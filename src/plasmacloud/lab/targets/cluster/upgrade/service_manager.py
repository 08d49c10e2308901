"""A stand-in for systemd on the lab's machines, which restarts a supervisor that has exited.

Its `systemctl` answers only the query for the unit's properties. `./dev package test` uses the real systemd.
"""

import os
from dataclasses import replace
from pathlib import Path
from typing import Final

from plasmacloud.sandbox.cloud.server import Server

_SERVICE: Final = """
while :; do
  "$@" &
  echo $! >"$LAB_MAIN_PID_FILE"
  wait $!
  sleep 1
  set -- "$1" -m plasmacloud server
done
"""
_SYSTEMCTL: Final = """#!/bin/sh
[ "$1" = show ] || exit 1
printf '%s\\n' "MainPID=$(cat "$LAB_MAIN_PID_FILE")" ActiveState=active Restart=always KillMode=process
"""


def manage(server: Server, directory: Path) -> None:
    """Run a machine's supervisor as a service from its next start. ``directory`` receives the stand-in's files."""
    directory.mkdir(exist_ok=True)
    (directory / "systemctl").write_text(_SYSTEMCTL)
    (directory / "systemctl").chmod(0o755)
    variables = {"PATH": f"{directory}:{os.environ['PATH']}", "LAB_MAIN_PID_FILE": str(directory / server.plan.name)}
    server.plan = replace(server.plan, environment={**server.plan.environment, **variables})
    server.wrapper = ("/bin/sh", "-c", _SERVICE, "service")
