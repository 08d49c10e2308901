"""What a scenario is: how it drives the rig, and how its evidence is judged. The two share nothing but the evidence."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import ClassVar

from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.verify.checks import Check


class Scenario(ABC):
    """One experiment. ``thresholds``: defaults by name, in the unit of the name; the plan may override them.
    ``spares``: nodes beyond those of the plan, for members that come and go. ``upgrades``: it begins with the last
    release of the target. ``watches``: it needs a target with watches and leases. ``cuts``: it cuts nodes off, where
    that is possible; ``only_cuts``: it is about nothing else. ``syncs``: syncs of its nodes fail;
    ``small_disks``: they have no space left; ``clocks``: their clocks are wrong. ``any_node``: for targets whose leader
    nobody can name, and for others when it is asked for. ``when_asked``: only run by its name. ``rate_max_per_s``: more
    writes would only get in the way of what it is about. ``op_timeout_min_ms``: a write may well take so long."""

    name: str
    must_hold: str
    default_trials: int
    thresholds: ClassVar[Mapping[str, float]]
    only_on: ClassVar[str] = ""
    """The one target that it is for."""
    spares: ClassVar[int] = 0
    upgrades: ClassVar[bool] = False
    watches: ClassVar[bool] = False
    cuts: ClassVar[bool] = False
    only_cuts: ClassVar[bool] = False
    syncs: ClassVar[bool] = False
    cuts_power: ClassVar[bool] = False
    """Its nodes lose power, so their unsynced writes are tracked where this machine allows it."""
    small_disks: ClassVar[bool] = False
    clocks: ClassVar[bool] = False
    any_node: ClassVar[bool] = False
    when_asked: ClassVar[bool] = False
    rate_max_per_s: ClassVar[int] = 20_000
    op_timeout_min_ms: ClassVar[int] = 0

    @abstractmethod
    async def drive(self, rig: Rig) -> None:
        """Do it: effects only. Raises `WaitedTooLong` when the target does not reach a state that it must reach."""

    @abstractmethod
    def judge(self, case: Case) -> list[Check]:
        """Checks of the evidence, most important first. Pure."""

    @abstractmethod
    def distributions(self, case: Case) -> dict[str, list[float]]:
        """What was measured once per trial or write, by name with unit. Pure."""
