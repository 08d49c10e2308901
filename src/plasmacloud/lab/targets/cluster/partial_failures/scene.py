"""The VMs and machines that take part in a case, and what the status says about them."""

import re
from dataclasses import dataclass
from typing import Any, Final

from plasmacloud.lab.targets.cluster.storm.state import Storm

UEFI_VM: Final = "vmuefi"


def statements(status: Any) -> list[str]:
    """Return the sentences that `plasma status` shows for a status report."""
    return [
        status["sentence"],
        *(f"{advice['subject']} {advice['says']}" for advice in status["advice"]),
        *(f"{condition['machine']} {condition['message']}" for condition in status["conditions"]),
        *(f"{host['name']} is {host['state']}: {host['why']}" for host in status["hosts"]),
    ]


@dataclass
class Scene:
    """The fault strikes ``machine``. ``vm`` is the VM that it is aimed at, with its places before the fault."""

    storm: Storm
    machine: str
    vm: str
    host: str
    primary: str
    disk_versions: dict[str, int]
    """The number of versions that each disk's record had before the fault."""
    pool_pid: int | None
    new_vms: tuple[str, ...] = ()
    """The VMs that are launched to see whether the machine is avoided."""
    status: Any = None
    """The latest status report."""

    def find_statement(self, patterns: tuple[str, ...]) -> str:
        """Return a statement that matches all patterns, or "". These may contain {machine}, {vm} and {primary}."""
        filled = [pattern.format(machine=self.machine, vm=self.vm, primary=self.primary) for pattern in patterns]
        matching = (
            text for text in statements(self.status) if all(re.search(it, text, re.IGNORECASE) for it in filled)
        )
        return next(matching, "")
