"""Waits until a restored VM runs."""

import time
from collections.abc import Callable
from typing import Final

from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Client
from plasmacloud.client.errors import after_commit
from plasmacloud.vmc.model.live_restores import AWAITS_BACKUP
from plasmacloud.vmc.model.records import EXPORTS, OWNERS, Owner, Phase, VmSpec
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.service.convergence import NotConverging
from plasmacloud.vmc.service.record_changes import watching

STALLED_S: Final = 120.0
_COPY_FACTOR: Final = 40
"""A copy may report only each tenth, which for 4 TiB takes this many times longer at 100 MiB/s."""


class NotStarted(NotConverging):
    """A VM was restored, but does not run."""


async def await_start(client: Client, spec: VmSpec, say: Callable[[str], None], within_s: float = STALLED_S) -> None:
    """Raise `NotStarted` if the VM fails, or makes no progress for ``within_s``. ``say`` gets each new status."""
    deadline, told, status = time.monotonic() + within_s, {""}, ""
    with after_commit():
        async with watching(client, OWNERS + spec.name, EXPORTS + spec.name) as changed:
            while spec.running:
                owner = decode_or_none((await client.get(OWNERS + spec.name)).first, Owner)
                export = decode_or_none((await client.get(EXPORTS + spec.name)).first, Export)
                if owner is not None and owner.uuid == spec.uuid and owner.starts >= spec.starts:
                    if owner.phase is Phase.RUNNING:
                        return
                    if owner.phase is Phase.FAILED:
                        status = owner.reason
                        break
                    status = (export.problem if export else "") or owner.reason
                    status = AWAITS_BACKUP if export and export.awaits_backup else status
                if time.monotonic() > deadline:
                    break
                if (step := _step_of(status)) not in told:
                    told.add(step)
                    deadline = time.monotonic() + within_s * (_COPY_FACTOR if status.endswith("%") else 1)
                    say(status)
                await changed()
    raise NotStarted(
        f"{spec.name} was restored, but has not started" + (f": {status}" if status else ""),
        hint=f"do not repeat the restore; see `plasma vm show {spec.name}`",
    )


def _step_of(status: str) -> str:
    """Return a status without its figures, such as the free space, unless it reports a percentage."""
    return status if "%" in status else "".join(filter(str.isalpha, status))
