"""The report of `plasma doctor` on each machine's encryption at rest. No I/O."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from plasmacloud.cluster.records import MachineStatus
from plasmacloud.operations.health.advice import Advice


def report_encryption(machines: Sequence[MachineStatus]) -> Iterator[Advice]:
    """Yield one entry for each group of machines in the same state. Encryption is a choice, so none is a problem."""
    groups = defaultdict(list)
    for machine in (each for each in machines if each.encrypted):
        plain = sorted(path for path, is_encrypted in machine.encrypted.items() if not is_encrypted)
        state = f"is encrypted at rest, except for {', '.join(plain)}" if plain else "is encrypted at rest"
        groups[state if any(machine.encrypted.values()) else "is not encrypted at rest"].append(machine.name)
    for says, names in groups.items():
        subject = f"the data of {', '.join(names)}"
        yield Advice(subject=subject, says=says, command="lsblk", runbook="encryption-at-rest", optional=True)
