"""Boots the machines and runs the steps. `command` starts this module in namespaces of its own."""

import os
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path

from tools.package.acceptance import debian_upgrade, networks, servers
from tools.package.acceptance.cluster import Cluster, on_each
from tools.package.acceptance.machines import Machine, create_switches

STEPS: dict[str, Callable[[Cluster], None]] = {
    "install": servers.install,
    "accept": servers.accept,
    "disk": servers.replace_disk,
    "backup": servers.restore_vm,
    "remove": servers.remove,
    "machine": servers.replace_machine,
    "networks": networks.set_up_networks,
    "traffic": networks.check_networks,
    "upgrade": servers.upgrade,
    "debian": debian_upgrade.upgrade_debian,
    "reboot": servers.reboot,
    "drive": servers.lose_drive,
    "disaster": servers.restore_cluster,
}


def main(directory: str, base: str, names: str, *cgroups: str) -> int:
    """Run the named steps until one fails, and return the exit status."""
    if os.getpid() != 1:
        sys.exit("this module changes mounts and interfaces, so start it with: ./dev package test")
    create_switches()
    share, groups = Path(directory, "share"), [Path(each) for each in cgroups]
    cluster = Cluster([Machine(number, Path(directory), Path(base), share, groups) for number in (1, 2, 3)])
    on_each(cluster.machines, Machine.power_on)
    if not names.startswith("install"):
        cluster.wait_until_ready()
    for name in names.split(","):
        print(f"==== {name}: {STEPS[name].__doc__}\n", flush=True)
        started = time.monotonic()
        try:
            STEPS[name](cluster)
        except Exception:  # noqa: BLE001
            print(f"{traceback.format_exc()}\n==== {name} FAILED", flush=True)
            return 1
        print(f"==== {name} passed in {time.monotonic() - started:.0f} s\n", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
