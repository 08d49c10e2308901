"""The cases: which of the storm's faults strikes where, and what the cluster must do about it."""

from collections.abc import Awaitable, Callable, Iterable
from difflib import get_close_matches
from typing import Final, Literal, NamedTuple

from plasmacloud.base.errors import ConfigError
from plasmacloud.lab.targets.cluster.partial_failures import expectations as expect
from plasmacloud.lab.targets.cluster.partial_failures.scene import UEFI_VM, Scene

Expectation = Callable[[Scene], Awaitable[str]]


class FaultCase(NamedTuple):
    """One experiment. Unless it says otherwise, no guest may restart and no disk may be copied in full."""

    fault: str
    cause: tuple[str, ...] = ()
    """The patterns that one statement of the status must match. A fault that is over at once has none."""
    during: tuple[Expectation, ...] = ()
    """What must come true, in this order, before the fault is repaired."""
    afterwards: tuple[Expectation, ...] = ()
    strikes: Literal["host", "primary", "secondary", "pair"] = "host"
    """The machine by its role for the VM. A pair is the host and the primary."""
    remote: bool = False
    """Whether the VM runs on the machine without a replica, instead of beside its primary."""
    variant: int = 0
    lasts_s: float = 6
    """The fault lasts at least this long. Without a ``cause`` or anything ``during`` it, it lasts no longer."""
    may_restart: bool = False
    """Whether the guests on the struck machines may restart, once."""
    may_copy: bool = False
    stops_all: bool = False
    """Whether no machine is healthy, so that stalls count only from the repair."""
    lease: str = ""
    uefi: bool = False
    """Whether the machine also runs `UEFI_VM`."""
    stall_threshold: str = "stall_max_s"
    then: str = ""
    """A second fault, which strikes the primary's machine once the first has been named."""

    @property
    def name(self) -> str:
        return f"{self.fault}-then-{self.then}" if self.then else self.fault


_MACHINE: Final = "{machine}"
_EITHER: Final = "{machine}|{vm}"
_LOST: Final = (_MACHINE, "lost|died|unreachable|cannot reach|does not answer: it is off|probation")
_EVACUATED: Final = (expect.warns, expect.is_evacuated, expect.is_avoided)
_PROBATION: Final = (expect.is_a_member, expect.is_on_probation, expect.is_avoided)
_SYSTEM_DISK: Final = (_MACHINE, "system disk")
_TWO_REPLICAS: Final = (expect.never_had_the_only_replica,)

CASES: Final = {
    case.name: case
    for case in (
        FaultCase("power-cut", _LOST, may_restart=True, may_copy=True, stall_threshold="failover_max_s"),
        FaultCase("link-dying", _LOST, afterwards=_TWO_REPLICAS, may_restart=True, may_copy=True),
        FaultCase("link-down", strikes="secondary", lasts_s=2, lease="15s"),
        FaultCase(
            "link-lossy",
            (_MACHINE, "packet"),
            (expect.has_no_primaries,),
            _TWO_REPLICAS,
            variant=2,
            lasts_s=15,
            may_copy=True,
        ),
        FaultCase(
            "link-partial",
            (_MACHINE, "{primary}", "reach"),
            (expect.blames_no_member,),
            strikes="pair",
            remote=True,
            may_copy=True,
        ),
        FaultCase(
            "link-flapping", _LOST, afterwards=_PROBATION, variant=1, lasts_s=20, may_restart=True, may_copy=True
        ),
        FaultCase(
            "mtu-black-hole",
            (_MACHINE, "MTU|large packets"),
            (expect.warns,),
            _TWO_REPLICAS,
            remote=True,
            may_restart=True,
            may_copy=True,
        ),
        FaultCase("uplink-down", (_MACHINE, "uplink|carrier"), _EVACUATED),
        FaultCase("bridge-recreated", (_EITHER, "bridge"), afterwards=(expect.is_on_its_bridge,), lasts_s=2),
        FaultCase("broken-qemu", (_MACHINE, "QEMU"), _EVACUATED, may_restart=True),
        FaultCase("broken-agent", (_MACHINE, "agent"), (expect.warns, expect.is_avoided)),
        FaultCase("broken-agent", (_MACHINE, "agent"), remote=True, then="power-cut", may_restart=True, may_copy=True),
        FaultCase("crashing-keeper", (_MACHINE, "probation"), afterwards=_PROBATION, may_restart=True),
        FaultCase("freeze-guest", (_EITHER, "QEMU"), may_restart=True),
        FaultCase(
            "freeze-pool",
            (_MACHINE, "storage server|pool"),
            (expect.restarts_the_storage_server,),
            strikes="primary",
            remote=True,
            may_copy=True,
        ),
        FaultCase("kill-firmware", ("{vm}", "TPM"), (expect.warns, expect.keeps_the_guest), may_restart=True),
        FaultCase(
            "missing-firmware",
            (UEFI_VM, r"\bUEFI|OVMF|firmware"),
            (expect.warns, expect.advises_no_migration),
            uefi=True,
        ),
        FaultCase("system-disk-stall", _SYSTEM_DISK, _EVACUATED, may_restart=True, may_copy=True),
        FaultCase("system-disk-read-only", _SYSTEM_DISK, (expect.warns, expect.is_avoided)),
        FaultCase("system-disk-full", _SYSTEM_DISK, (expect.warns, expect.is_avoided)),
        FaultCase(
            "wrong-clock-at-boot",
            (_MACHINE, "clock"),
            afterwards=(expect.is_a_member,),
            may_restart=True,
            may_copy=True,
        ),
        FaultCase("expired-certificate", during=(expect.is_a_member,), may_restart=True, may_copy=True),
        # This is the last, because the cluster evacuates nothing for 30 s after it has regained its quorum.
        FaultCase("switch-reboot", ("quorum|majority",), lasts_s=40, stops_all=True),
    )
}


def chosen_cases(only: Iterable[str]) -> list[str]:
    """Return the cases in these comma-separated lists, or all if there are none. Raises `ConfigError`."""
    names = list(dict.fromkeys(name for listed in only for name in listed.split(",")))
    for name in names:
        if name not in CASES:
            hint = f"use one of {', '.join(get_close_matches(name, CASES) or CASES)}"
            raise ConfigError(f"--only: partial-failures has no case {name!r}", hint=hint)
    return names or list(CASES)
