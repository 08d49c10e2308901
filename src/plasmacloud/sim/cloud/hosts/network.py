"""The profile ``network``: the cluster of ``hosts`` under the faults of its cables, switch and firewalls.

Each of these steps takes minutes of virtual time, so ``hosts`` can afford to draw them only rarely.
"""

from collections.abc import Mapping
from typing import ClassVar

from plasmacloud.sim.cloud.cloud import Action
from plasmacloud.sim.cloud.hosts import link_faults, room
from plasmacloud.sim.cloud.hosts.cluster import HostCloud

_OTHER_STEPS = ("migrate", "set-lease", "stop-store", "power-cut-host", "isolate-host")


class NetworkCloud(HostCloud):
    step_counts = (2, 5)
    steps: ClassVar[Mapping[str, tuple[float, Action]]] = {
        **{kind: (0.3, HostCloud.steps[kind][1]) for kind in (*_OTHER_STEPS, *room.STEPS)},
        **{kind: (2 * weight, action) for kind, (weight, action) in link_faults.STEPS.items()},
        "replug-cable": (1, HostCloud.steps["replug-cable"][1]),
        "reboot-switch": (3, HostCloud.steps["reboot-switch"][1]),
    }
