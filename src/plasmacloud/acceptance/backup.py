"""Backs up the running guest, restores it as a second VM, and checks that VM against the guest's commits.

The backup goes to a temporary directory and is not reported to the store, so it never counts as a real one.
"""

import secrets
import tempfile
import time

from plasmacloud.acceptance.rig import AcceptanceRig
from plasmacloud.backup.creation import take_backup
from plasmacloud.backup.destinations import open_destination
from plasmacloud.backup.services.vm_restore import VmRestore
from plasmacloud.backup.services.vms import VmSource
from plasmacloud.base.errors import PlasmaError
from plasmacloud.lab.targets.cluster.acceptance.observations import RESTORE
from plasmacloud.verify.events import Observed


async def check_backup(rig: AcceptanceRig) -> None:
    """Record whether the restored VM boots with every earlier commit. Raises `PlasmaError` and `OSError`."""
    guest, restored = rig.project.guest, rig.project.restored
    began_ns, due = time.monotonic_ns(), rig.workload.newest[guest].counter
    rig.say(f"backing up the guest after transaction {due}")
    try:
        await _back_up_and_restore(rig)
    except PlasmaError as error:
        rig.record(Observed, what=RESTORE, ok=False, text=str(error))
        return
    reply = rb"(?s)BOOT \d+ found transaction (\d+) .*COMMIT"
    boot = await rig.ask_guest(restored, "console", b"\n", reply, rig.options.rejoin_s)
    text = f"the restored VM booted with transaction {int(boot[1])}" if boot else "the restored VM did not commit"
    rig.say(text)
    rig.record(Observed, what=RESTORE, ok=boot is not None and int(boot[1]) >= due, text=f"{text}; {due} was due")
    await rig.until("the restored VM is protected", lambda: rig.why_unsettled(restored))
    await rig.inspect(restored, began_ns)


async def _back_up_and_restore(rig: AcceptanceRig) -> None:
    source, key = VmSource(rig.project.guest, rig.machine.tls), secrets.token_bytes(32)
    with tempfile.TemporaryDirectory(prefix="plasma-accept-", dir=rig.options.backup_to or rig.scratch) as directory:
        place = open_destination(directory).below(source.below)
        backup = await take_backup(rig.client, place, source, machine=rig.machine.name, key=key, trial=True, keep=1)
        if backup.failed:
            raise PlasmaError(f"the backup failed its verification: {backup.problem}")
        restore = VmRestore(rig.client, rig.machine.tls, lambda _remark: None)
        await restore.run(place, backup, key, rig.project.guest, rig.project.restored, start=True)
