"""Reconstruction of trials from the recorded events: the faults, their timing and the recovery. No I/O."""

from collections.abc import Iterable

import msgspec

from plasmacloud.verify.events import (
    AnyEvent,
    CaughtUp,
    FaultInjected,
    FaultProof,
    NodeRestarted,
    NodeThawed,
    ProcessEnded,
    Recovered,
    ServiceResumed,
    TrialBegan,
    WindowClosed,
)


class Trial(msgspec.Struct):
    """One repetition of a scenario. Fields are None or empty if the trial did not get that far.

    Most trials have one fault. Multiple faults are injected and proven in sequence, and the trial's window begins with
    the first.
    """

    number: int
    leader: str
    leader_member: int
    term: int
    began_ns: int
    faults: list[FaultInjected] = msgspec.field(default_factory=list)
    proofs: list[FaultProof] = msgspec.field(default_factory=list)
    resumed: ServiceResumed | None = None
    closed_ns: int | None = None
    caught_up: CaughtUp | None = None
    ended: list[ProcessEnded] = msgspec.field(default_factory=list)
    restarts: list[NodeRestarted] = msgspec.field(default_factory=list)
    thawed: NodeThawed | None = None
    recovered: Recovered | None = None

    @property
    def fault(self) -> FaultInjected | None:
        """The first fault."""
        return self.faults[0] if self.faults else None

    @property
    def proof(self) -> FaultProof | None:
        """The proof of the first fault."""
        return self.proofs[0] if self.proofs else None

    @property
    def proven(self) -> int:
        """The number of faults with proof that they took effect."""
        return sum(proof.landed for proof in self.proofs[: len(self.faults)])

    @property
    def complete(self) -> bool:
        """Whether every step of the trial was taken, whatever its result."""
        return None not in (self.fault, self.proof, self.resumed, self.closed_ns, self.caught_up)

    @property
    def rejoin_ms(self) -> float | None:
        """The time from the first restart until every node had applied a barrier written after it."""
        if not self.restarts or self.caught_up is None or not self.caught_up.ok:
            return None
        return (self.caught_up.at_ns - self.restarts[0].at_ns) / 1e6


def assemble(events: Iterable[AnyEvent]) -> list[Trial]:
    """Return all trials that were started, in order."""
    trials: dict[int, Trial] = {}
    for event in events:
        if isinstance(event, TrialBegan):
            trials[event.trial] = Trial(event.trial, event.leader, event.leader_member, event.term, event.at_ns)
        trial = trials.get(event.trial)
        if trial is None:
            continue
        match event:
            case FaultInjected():
                trial.faults.append(event)
            case FaultProof():
                trial.proofs.append(event)
            case ServiceResumed():
                trial.resumed = event
            case WindowClosed():
                trial.closed_ns = event.at_ns
            case CaughtUp():
                trial.caught_up = event
            case ProcessEnded():
                trial.ended.append(event)
            case NodeRestarted():
                trial.restarts.append(event)
            case NodeThawed():
                trial.thawed = event
            case Recovered():
                trial.recovered = event
            case _:
                pass
    return [trials[number] for number in sorted(trials)]
