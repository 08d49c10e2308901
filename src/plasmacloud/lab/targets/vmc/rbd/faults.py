"""A frozen host whose guest wakes up alone, so that nothing but Ceph's blocklist keeps it from writing."""

import asyncio
import signal
from typing import Final

from plasmacloud.base.process_info import none_runs, thread_states
from plasmacloud.base.process_tree import send
from plasmacloud.lab.targets.vmc.host_faults import Freeze, guests_on
from plasmacloud.lab.targets.vmc.linux.expectations import expect
from plasmacloud.lab.targets.vmc.rbd.rig import RbdRig
from plasmacloud.lab.targets.vmc.rig import VmRig

_ALONE_S: Final = 10.0
_ALONE_COMMITS: Final = 30
"""On a slow computer, the stale guest runs until its successor has also committed this much."""


class FreezeAndWakeGuest(Freeze):
    """After the failover, resumes the stale QEMU while its keeper is still frozen. ``unfenced`` is for the canary."""

    def __init__(self, *, unfenced: bool = False) -> None:
        super().__init__()
        self._unfenced = unfenced

    async def undo(self, rig: VmRig) -> None:
        assert isinstance(rig, RbdRig)
        rig.note(f"Ceph's blocklist:\n{await asyncio.to_thread(rig.ceph.run, 'ceph', 'osd', 'blocklist', 'ls')}")
        if self._unfenced:
            await asyncio.to_thread(rig.ceph.run, "ceph", "osd", "blocklist", "clear")
            rig.note("the blocklist was cleared on purpose")
        pids = [guest.pid for guest in guests_on(rig, rig.victim)]
        send(signal.SIGCONT, pids)
        awake = [pid for pid in pids if not none_runs(thread_states(pid))]
        expect(rig, "stale-guest-woke", bool(awake), f"{len(awake)} QEMU on {rig.victim} ran without its keeper")
        await asyncio.gather(asyncio.sleep(_ALONE_S), rig.ticks(_ALONE_COMMITS))
        await super().undo(rig)
        await rig.inspect_disks()
