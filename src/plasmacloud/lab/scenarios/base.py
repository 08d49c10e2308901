"""The base class of scenarios. Driving the rig and evaluating the result share nothing but the evidence."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import ClassVar

from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.verify.checks import Check


class Scenario(ABC):
    """One experiment, with class attributes that describe its requirements.

    - ``thresholds``: default thresholds, each in the unit that its name ends with. The plan may override them.
    - ``spares``: the number of extra nodes, for membership changes.
    - ``upgrades``: it starts on the target's previous release.
    - ``watches``: it needs a target with watches and leases.
    - ``cuts``: it partitions the network where possible. ``only_cuts``: it cannot run without partitions.
    - ``syncs``, ``small_disks``, ``clocks``: it makes syncs fail, fills disks, or shifts clocks.
    - ``any_node``: it runs by default only on targets whose leader is unknown.
    - ``when_asked``: it runs only when requested by name.
    - ``rate_max_per_s``: the highest write rate that does not interfere with the experiment.
    - ``op_timeout_min_ms``: the lowest client timeout, for scenarios in which writes are expected to be slow.
    """

    name: str
    must_hold: str
    default_trials: int
    thresholds: ClassVar[Mapping[str, float]]
    only_on: ClassVar[str] = ""
    """The name of the only target that the scenario applies to, if it is restricted."""
    spares: ClassVar[int] = 0
    upgrades: ClassVar[bool] = False
    watches: ClassVar[bool] = False
    cuts: ClassVar[bool] = False
    only_cuts: ClassVar[bool] = False
    syncs: ClassVar[bool] = False
    cuts_power: ClassVar[bool] = False
    """Whether the nodes lose power. Their unsynced writes are then tracked, if this machine allows it."""
    small_disks: ClassVar[bool] = False
    clocks: ClassVar[bool] = False
    any_node: ClassVar[bool] = False
    when_asked: ClassVar[bool] = False
    rate_max_per_s: ClassVar[int] = 20_000
    op_timeout_min_ms: ClassVar[int] = 0

    @abstractmethod
    async def drive(self, rig: Rig) -> None:
        """Execute the scenario's steps. Raises `WaitTimeout` if the target does not reach a required state."""

    @abstractmethod
    def judge(self, case: Case) -> list[Check]:
        """Return the checks of the evidence, most important first, without side effects."""

    @abstractmethod
    def distributions(self, case: Case) -> dict[str, list[float]]:
        """Return the per-trial and per-write measurements, keyed by a name that includes the unit."""
