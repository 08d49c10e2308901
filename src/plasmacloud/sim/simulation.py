"""One simulation run: a cluster, its clients, the injected faults and the recovery.

1. *Safety.* The scheduled faults are injected while clients work. The observer checks every event loop iteration.
2. *Liveness.* Faults stop, and a majority of intact members is healed while the rest stay down. That majority must
   elect a leader, commit and catch up before a deadline.
3. *Convergence.* All members are healed and must reach the same state.
4. *Linearizability.* The clients' history must be linearizable.
"""

import traceback
from collections.abc import Sequence

import msgspec

from plasmacloud.chainfire.running_member import RunningMember
from plasmacloud.sim.clients.watchers import Watchers
from plasmacloud.sim.clients.workload import Workload
from plasmacloud.sim.cluster import Cluster
from plasmacloud.sim.faults.injector import Injector
from plasmacloud.sim.invariants.liveness import Recovery
from plasmacloud.sim.options import Options
from plasmacloud.sim.runtime.clock import NS_PER_S
from plasmacloud.sim.schedule import Fault, draw_schedule
from plasmacloud.sim.violation import Violation
from plasmacloud.sim.watchdog import watchdog
from plasmacloud.verify.counterexample import headline, text
from plasmacloud.verify.linearizability import check
from plasmacloud.verify.linearizability_html import page
from plasmacloud.verify.models import VersionedRegister
from plasmacloud.verify.search import Answer

_CHECK_STEPS = 300_000
_SHOWN_FRAMES = 4


class SimulationOutcome(msgspec.Struct, frozen=True):
    """The result of a run. ``rule`` and ``text`` are empty if no rule was violated.

    If the history is not linearizable, ``counterexample`` explains why as text and ``timeline`` as an HTML page.
    """

    seed: int
    digest: str
    simulated_s: float
    steps: int
    turns: int
    elections: int
    commits: int
    answered: int
    counts: dict[str, int]
    undecided: int = 0  # keys on which the linearizability checker reached its step limit
    rule: str = ""
    text: str = ""
    last_words: tuple[str, ...] = ()
    counterexample: str = ""
    timeline: str = ""

    @property
    def failed(self) -> bool:
        return bool(self.rule)


class Simulation:
    """One simulation run, with its components exposed for inspection."""

    def __init__(
        self,
        options: Options,
        schedule: Sequence[Fault] | None = None,
        member_class: type[RunningMember] = RunningMember,
    ) -> None:
        """Set up a run. ``schedule`` overrides the seed's faults, and ``member_class`` lets tests run a mutant."""
        self.options = options
        self.cluster = cluster = Cluster(options, member_class)
        self.workload = Workload(
            cluster.world,
            cluster.trace,
            options.workload,
            options.seed,
            cluster.alive,
            cluster.fail,
            cluster.observer.model,
        )
        self.watchers = Watchers(cluster)
        cluster.on_death = self._on_death
        self.schedule = draw_schedule(options) if schedule is None else list(schedule)
        self.injector = Injector(cluster, self.schedule)
        self.undecided = 0
        self._counterexample = self._timeline = ""

    def run(self) -> SimulationOutcome:
        with watchdog():
            return self._run()

    def _run(self) -> SimulationOutcome:
        cluster = self.cluster
        try:
            self._live()
        except Exception as error:  # noqa: BLE001 - the checks call member code too
            where = "".join(traceback.format_exception(error)[-_SHOWN_FRAMES:])
            cluster.fail(Violation("no defect", f"exception while checking the members: {error!r}\n{where}"), error)
        finally:
            cluster.world.leave()
        outcome = self._outcome()
        for node in cluster.nodes.values():
            if node.process is not None:
                node.process.loop.kill()
        return outcome

    def _live(self) -> None:
        cluster = self.cluster
        cluster.found()
        cluster.operator.start()
        cluster.tampering.start()
        self.workload.start()
        self.watchers.start()
        self.injector.start()
        cluster.world.run(round(self.options.fault_phase_s * NS_PER_S))
        if cluster.violation is None:
            self.injector.stop()
            Recovery(cluster, self.workload).run()
        if cluster.violation is None:
            self.watchers.finish()
        if cluster.violation is None:
            self._check_history()

    def _on_death(self, node: object) -> None:
        for client in self.workload.clients:
            request = client.request
            if request is not None and request.process.node is node:
                client.member_died(request.process)

    def _check_history(self) -> None:
        self.workload.finish()
        result = check(self.workload.history, VersionedRegister(), max_steps=_CHECK_STEPS)
        self.undecided = sum(part.answer is Answer.UNKNOWN for part in result.parts)
        for example in result.violations():
            self.cluster.fail(Violation("linearizability", headline(example)))
            self._counterexample, self._timeline = text(example), page(result, f"seed {self.options.seed}")
            return

    def _outcome(self) -> SimulationOutcome:
        cluster = self.cluster
        violation = cluster.violation
        return SimulationOutcome(
            seed=self.options.seed,
            digest=cluster.trace.digest(),
            simulated_s=cluster.world.now_s,
            steps=cluster.world.steps,
            turns=cluster.world.turns,
            elections=cluster.observer.elections,
            commits=cluster.observer.commit,
            answered=self.workload.answered,
            counts=dict(sorted(cluster.trace.counts.items())),
            undecided=self.undecided,
            rule="" if violation is None else violation.rule,
            text="" if violation is None else str(violation),
            last_words=() if violation is None else tuple(cluster.trace.last_words()),
            counterexample=self._counterexample,
            timeline=self._timeline,
        )
