"""soak: a storm that lasts for hours, to detect gradual degradation of the cluster."""

from collections.abc import Mapping
from typing import ClassVar

from plasmacloud.base.process_info import resident_kib
from plasmacloud.base.process_tree import family, relations
from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.scenarios.storm.scenarios import Storm
from plasmacloud.lab.scenarios.storm.trends import check_memory, check_recovery
from plasmacloud.verify.checks import Check
from plasmacloud.verify.events import MemoryUsed


class Soak(Storm):
    """A storm that also records the memory use of every node after each round."""

    name = "soak"
    must_hold = "a storm for hours: all storm checks hold, and memory use and recovery time stay bounded"
    default_trials = 720
    thresholds: ClassVar[Mapping[str, float]] = {
        **Storm.thresholds,
        "memory_max_bytes_per_write": 1024,
        "recovery_max_growth": 2,
        "restart_max_ms_per_write": 0.01,  # `./dev bench large` measures a third of this on an idle machine.
    }

    def after_round(self, rig: Rig) -> None:
        everybody = relations()
        for name in rig.cluster.running():
            pids = family(rig.cluster[name].process.pid, everybody)
            rig.record(MemoryUsed, node=name, resident_kib=sum(map(resident_kib, pids)))

    def judge(self, case: Case) -> list[Check]:
        return [*super().judge(case), check_memory(case), check_recovery(case, self.rejoin_ms(case))]
