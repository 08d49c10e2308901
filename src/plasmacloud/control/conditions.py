"""Conditions: the problems that a machine finds in itself while it is alive.

Each *source*, such as a host's agent, keeps one report at ``conditions/MACHINE/SOURCE``. The report is attached to a
lease and is rewritten only when it changes. It therefore expires without any wall clock, and a cluster in a steady
state writes nothing. `condition_publisher` writes them.
"""

from collections.abc import Iterable
from enum import StrEnum
from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.client.types import KeyValue

CONDITIONS: Final = store_keys.VM_STATE + "conditions/"
"""The key prefix. It lies in the range that the VM controller watches."""
SPACE: Final = "space"
"""The kind of a condition whose subject is the mount point of a file system that is filling up."""
UPLINK: Final = "uplink"
"""The kind of a condition whose subject is a bridge that is cut off. It concerns only the VMs on that bridge."""


class Effect(StrEnum):
    """What follows from a condition. Each effect includes those before it."""

    NOTE = "note"  # The status lists it, and the verdict does not change.
    WARN = "warn"  # The verdict is at least a warning.
    AVOID = "avoid"  # The host gets a VM only if no healthy host fits.
    MIGRATE = "migrate"  # Its VMs are live-migrated to healthy hosts.
    EVACUATE = "evacuate"  # Its guests that are stalled or unmanaged are restarted on healthy hosts.

    def includes(self, other: "Effect") -> bool:
        return _SEVERITY[self] >= _SEVERITY[other]


_SEVERITY: Final = {effect: rank for rank, effect in enumerate(Effect)}


class Condition(msgspec.Struct, frozen=True, kw_only=True):
    """One problem of a machine, or of something that runs on it."""

    machine: str = ""
    """Readers take this from the report's key."""
    kind: str
    """A stable name for programs, such as ``system-disk``."""
    subject: str = ""
    """The affected bridge, role, peer or VM, if a machine can have the condition more than once."""
    message: str
    """What follows the machine's name in a sentence. It omits fluctuating numbers, since each change is a write."""
    effect: Effect = Effect.WARN
    blocks_starts: bool = False
    """Whether the host is unable to start guests, so that it gets no VM even as a last resort."""
    down: bool = False
    """Whether something is unavailable now, which makes the verdict a failure."""
    command: str = ""
    """A command that repairs or explains the problem."""

    @property
    def topic(self) -> str:
        """What tells this condition from the machine's others, whatever its wording."""
        return f"{self.kind}/{self.subject}"

    @property
    def summary(self) -> str:
        """The message without the details that follow its first colon."""
        return self.message.partition(": ")[0]

    @property
    def sentence(self) -> str:
        return f"{self.machine} {self.message}".strip()


class _Report(msgspec.Struct, frozen=True):
    conditions: tuple[Condition, ...] = ()


def report_key(machine: str, source: str) -> str:
    return f"{CONDITIONS}{machine}/{source}"


def encode_report(conditions: Iterable[Condition]) -> bytes:
    return msgspec.json.encode(_Report(tuple(sorted(conditions, key=lambda each: (each.kind, each.subject)))))


def decode_reports(stored: Iterable[KeyValue]) -> dict[str, dict[str, tuple[Condition, ...]]]:
    """Return the conditions by machine and source. An undecodable report becomes a warning."""
    reports: dict[str, dict[str, tuple[Condition, ...]]] = {}
    for kv in stored:
        machine, _, source = kv.key.decode(errors="replace").removeprefix(CONDITIONS).partition("/")
        try:
            conditions = msgspec.json.decode(kv.value, type=_Report).conditions
        except (msgspec.MsgspecError, UnicodeError):
            message = f"has a health report ({source}) that this release cannot decode"
            conditions = (Condition(kind="unreadable", subject=source, message=message),)
        named = tuple(msgspec.structs.replace(condition, machine=machine) for condition in conditions)
        reports.setdefault(machine, {})[source] = named
    return reports
