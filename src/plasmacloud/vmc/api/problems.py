"""The mapping from VM errors to HTTP problem documents."""

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.problems import CANNOT_UNDO, INVALID, NOT_FOUND, STORE
from plasmacloud.common.http_api.problems import answer_refusals
from plasmacloud.vmc.service.snapshots.operations import NoSuchSnapshot
from plasmacloud.vmc.service.trash import NotInTrash
from plasmacloud.vmc.service.vms import BadName, NoSuchDevice, NoSuchHost, NoSuchVm
from plasmacloud.vmc.service.vms.errors import CannotUndo
from plasmacloud.vmc.storage.shared.images.protocol import ServerWithoutStore

answer_refusal = answer_refusals(
    {
        BadName: INVALID,
        NoSuchVm: NOT_FOUND,
        NoSuchDevice: NOT_FOUND,
        NoSuchSnapshot: NOT_FOUND,
        NoSuchHost: NOT_FOUND,
        NotInTrash: NOT_FOUND,
        CannotUndo: CANNOT_UNDO,
        ConfigError: INVALID,
        ServerWithoutStore: STORE,
    }
)
"""The exception handler for `VmError` and `ConfigError`."""
