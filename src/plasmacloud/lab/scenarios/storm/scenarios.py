"""storm: rounds of mixed faults, generated from a seed or read from a file, with a recovery after each round.

No more nodes are faulty at once than the cluster tolerates, so service must continue during a round, after at most a
short outage. Every node must catch up between rounds.
"""

from plasmacloud.lab.engine.checks import (
    Case,
)
from plasmacloud.lab.engine.rig import Rig
from plasmacloud.lab.engine.workload import KEY_PREFIX
from plasmacloud.lab.scenarios.failover import start_under_load
from plasmacloud.lab.scenarios.storm.planned_schedule import schedule_of
from plasmacloud.lab.scenarios.storm.schedule import FILE, encode
from plasmacloud.lab.scenarios.storm.steps import name_nodes, run_round
from plasmacloud.lab.scenarios.sustained_fault import RejoinScenario


class Storm(RejoinScenario):
    """Runs rounds of faults that may overlap."""

    name = "storm"
    must_hold = (
        "nodes killed, restarted, frozen and partitioned at random, never more than the cluster tolerates: short "
        "outages, nothing lost, and every node catches up after each round"
    )
    default_trials = 5
    cuts = True
    when_asked = True

    async def drive(self, rig: Rig) -> None:
        schedule = schedule_of(rig.plan)
        (rig.recorder.directory / FILE).write_text(encode(schedule), encoding="utf-8")
        if rig.cluster.network is not None:
            await rig.cluster.network.start()
        await start_under_load(rig)
        for number, faults in enumerate(schedule.rounds, start=1):
            leadership = await rig.begin_trial(number)
            over_ns = await run_round(rig, faults, name_nodes(leadership.node, rig.cluster.names))
            await rig.require_writes(over_ns, "after the faults")
            await rig.finish_trial()
            await rig.end_trial()
            self.after_round(rig)
        await rig.finish(KEY_PREFIX)

    def after_round(self, rig: Rig) -> None:
        """Hook that runs after the cluster has recovered from a round and before the next round begins."""

    def rejoin_ms(self, case: Case) -> list[tuple[int, float]]:
        """Return, for each round, the time from the end of its last fault until every node had caught up."""
        return [
            (trial.number, (trial.caught_up.at_ns - trial.resumed.at_ns) / 1e6 + trial.resumed.waited_ms)
            for trial in case.trials
            if trial.resumed is not None and trial.caught_up is not None and trial.caught_up.ok
        ]
