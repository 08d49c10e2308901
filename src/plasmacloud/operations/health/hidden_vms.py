"""Removes the names of VMs that a policy hides from findings about the whole cluster.

Such findings must be computed from all VMs to be true, and any of their sentences can name one.
"""

import re
from collections.abc import Iterable
from typing import Any, Final, TypeVar, cast

import msgspec

from plasmacloud.identity.actor import Actor
from plasmacloud.operations.health.advice import Advice
from plasmacloud.vmc.model.inventory import Inventory
from plasmacloud.vmc.service.visibility import sees_vm

_PLACEHOLDER: Final = "[hidden VM]"
_NAME: Final = re.compile(r"[\w@-]+(?:\.[\w@-]+)*")
Finding = TypeVar("Finding")


class HiddenVms(msgspec.Struct, frozen=True):
    """The names of the VMs that a user may not see, and of their disks."""

    names: frozenset[str] = frozenset()

    @classmethod
    def of(cls, inventory: Inventory, actor: Actor) -> "HiddenVms":
        vms = [vm for vm in inventory.vms.values() if not sees_vm(actor, vm.name)]
        return cls(frozenset([*(vm.name for vm in vms), *(vm.spec.disk for vm in vms if vm.spec)]))

    def _redact_text(self, text: str) -> str:
        return _NAME.sub(lambda word: _PLACEHOLDER if word[0] in self.names else word[0], text)

    def redact(self, finding: Finding) -> Finding:
        """Redact every sentence in a structure. Single words stay, because a host can have the same name as a VM."""
        return cast(Finding, self._redact(finding)) if self.names else finding

    def redact_advice(self, advice: Iterable[Advice]) -> tuple[Advice, ...]:
        """Redact advice, whose subject is the beginning of its sentence."""
        return tuple(msgspec.structs.replace(self.redact(it), subject=self._redact_text(it.subject)) for it in advice)

    def _redact(self, value: Any) -> Any:
        if type(value) is str:
            return self._redact_text(value) if " " in value else value
        if isinstance(value, msgspec.Struct):
            return msgspec.structs.replace(value, **self._redact(msgspec.structs.asdict(value)))
        if isinstance(value, dict):
            return {key: self._redact(each) for key, each in value.items()}
        if isinstance(value, tuple | list):
            return getattr(value, "_make", type(value))(map(self._redact, value))  # Named tuples have `_make`.
        return value
