"""The schedule of a cluster storm: operations, faults and audits in the order of their execution.

Each round begins with an empty cluster, and each operation creates the objects that it needs. Any subset of the steps
is therefore a valid schedule, which is what the shrinker relies on.
"""

from collections.abc import Iterable
from itertools import groupby
from typing import Annotated, Final, Literal, TypeVar

import msgspec

TARGET: Final = "cluster"
AUDIT: Final = "audit"
DATA_SERVICES: Final = "data-services"
PROJECT: Final = "shop"
T = TypeVar("T")
Place = Literal["host", "primary", "secondary", "h1", "h2", "h3", "h4"]
_VmName = Annotated[str, msgspec.Meta(pattern=f"^[a-z][a-z0-9]{{0,15}}(@{PROJECT})?$")]
_Seconds = Annotated[float, msgspec.Meta(ge=0, le=600)]


class Step(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """An operation, a fault or an audit. ``machine`` is a name, or a machine's role for ``vm`` at that time.

    A fault begins ``at_s`` after the next operation does, and lasts ``for_s``. ``variant`` decides all other details.
    """

    round: Annotated[int, msgspec.Meta(ge=1)]
    do: str
    vm: _VmName = "web"
    machine: Place = "host"
    variant: Annotated[int, msgspec.Meta(ge=0)] = 0
    at_s: _Seconds = 0.0
    for_s: _Seconds = 0.0

    def pick(self, *options: T, digit: int = 0) -> T:
        """Choose an option by one decimal digit of the variant, counted from the right."""
        return options[int(self.variant // 10**digit) % 10 % len(options)]

    @property
    def other_vm(self) -> str:
        """The name for a copy of the VM, in the same project."""
        name, at, project = self.vm.partition("@")
        return ("web" if name == "copy" else "copy") + at + project


class ClusterHeader(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The first line of a schedule. ``finding`` names the check that must keep failing while the schedule shrinks."""

    target: str
    nodes: Literal[3, 4] = 3
    seed: int = 0
    data_services: bool = True
    """Whether the machines also store objects and metrics."""
    finding: str = ""
    ceph: bool = False
    """Whether the default pool is in a Ceph cluster."""
    equipped_for: tuple[str, ...] = ()
    """Further kinds of step for which each round is set up. A site operation, for example, replicates every VM."""


class ClusterSchedule(msgspec.Struct, frozen=True):
    """A header and the steps. They are called ``faults`` because the shrinker treats all schedules alike."""

    header: ClusterHeader
    faults: tuple[Step, ...]

    @property
    def rounds(self) -> list[tuple[Step, ...]]:
        return [tuple(steps) for _, steps in groupby(self.faults, key=lambda step: step.round)]

    def kinds_in(self, steps: Iterable[Step]) -> set[str]:
        """Return the kinds of step that decide how a cluster or a round is set up for these steps."""
        return {*self.header.equipped_for, *(step.do for step in steps)}

    def with_faults(self, faults: Iterable[Step]) -> "ClusterSchedule":
        """Return a copy with other steps, whose rounds are numbered from 1."""
        rounds = enumerate(ClusterSchedule(self.header, tuple(faults)).rounds, 1)
        steps = (msgspec.structs.replace(step, round=number) for number, steps in rounds for step in steps)
        return ClusterSchedule(self.header, tuple(steps))
