"""quorum-recover: a majority of the nodes is destroyed with its data, and one command rebuilds from the survivor.

Writes that only the destroyed nodes held cannot be recovered. The scenario therefore requires that everything up to the
survivor's revision is present, that acknowledged writes above it are counted and listed, that nothing is lost after the
recovery, and that the cluster grows back to its full size.
"""

import signal
import time
from collections.abc import Mapping
from pathlib import Path
from typing import ClassVar

import msgspec

from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.lab.engine.checks import Case, check_longest, data_checks, experiment_checks, write_latencies_ms
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, NodeApi
from plasmacloud.lab.engine.membership import Membership
from plasmacloud.lab.engine.rig import START_DEADLINE_S, Rig
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.engine.workload import KEY_PREFIX
from plasmacloud.lab.faults.membership import JOIN_DEADLINE_S
from plasmacloud.lab.faults.process import EndProcess, terminate
from plasmacloud.lab.scenarios.base import Scenario
from plasmacloud.lab.scenarios.failover import start_under_load
from plasmacloud.verify.checks import Check, Verdict, shorten
from plasmacloud.verify.events import Recovered
from plasmacloud.verify.history import Op, Outcome

COMMAND_DEADLINE_S = 30.0
QUIET_DEADLINE_S = 10.0


class QuorumRecover(Scenario):
    """Destroys a majority, recovers from the survivor, and grows the cluster back to full size."""

    name = "quorum-recover"
    must_hold = "a majority is destroyed: one command restores service from the survivor; possible losses are listed"
    default_trials = 3
    thresholds: ClassVar[Mapping[str, float]] = {"recover_max_ms": 30_000, "rejoin_max_ms": 60_000}

    async def drive(self, rig: Rig) -> None:
        await start_under_load(rig)
        for number in range(1, rig.plan.trials + 1):
            leadership = await rig.begin_trial(number)
            victims = rig.rng.sample(rig.cluster.names, len(rig.cluster.names) // 2 + 1)
            (survivor, *spared) = rig.cluster.others(*victims)
            assert not spared, f"with {leadership.node} as leader"
            await destroy(rig, victims)
            rig.cluster.members = [survivor]
            rig.workload.route([survivor])
            began_ns = await recover(rig, survivor)
            await rig.require_writes(began_ns, "after the recovery")
            rig.doing("rejoining the destroyed nodes")
            async with Membership(rig) as roster:
                await roster.join(victims, timeout=JOIN_DEADLINE_S)
            rig.workload.route(rig.cluster.names)
            await rig.finish_trial()
            await rig.end_trial(_Nothing())
        await rig.finish(KEY_PREFIX)

    def judge(self, case: Case) -> list[Check]:
        honest = without_forfeited(case)
        return [
            check_recovery(case),
            check_what_could_be_missing(case),
            *data_checks(honest, contended=False),  # Forfeited writes may have been read before.
            check_grown(case),
            *experiment_checks(case),
        ]

    def distributions(self, case: Case) -> dict[str, list[float]]:
        values = {
            "recover_ms": [value for _, value in recovery_ms(case)],
            "rejoin_ms": [value for _, value in growth_ms(case)],
            "write_ms": write_latencies_ms(case),
        }
        return {name: each for name, each in values.items() if each}


class _Nothing:
    async def undo(self, rig: Rig) -> None:
        """Do nothing: the destroyed nodes have already rejoined."""


async def destroy(rig: Rig, victims: list[str]) -> None:
    """Kill the nodes at the same instant and delete their data directories."""
    await EndProcess("kill-majority", signal.SIGKILL, victims).inject(rig)
    rig.record_fault("destroy", *victims)
    for name in victims:
        rig.cluster.wipe(name)
    left = [name for name in victims if rig.cluster[name].spec.data_dir.exists()]
    evidence = f"data directories remaining: {', '.join(left) or 'none'}"
    rig.record_proof("destroy", not left, evidence)


async def recover(rig: Rig, survivor: str) -> int:
    """Stop the survivor, run the operator's recovery steps, and restart it. Return the start time in ns.

    The clients are paused until the survivor's initial revision has been read. Otherwise writes from before the
    recovery could not be distinguished from later ones.
    """
    rig.doing(f"recovering from {survivor}")
    cluster, target = rig.cluster, rig.cluster.target
    spec = cluster[survivor].spec
    rig.workload.pause()
    if not await rig.workload.wait(lambda: not rig.workload.under_way.total(), timeout=QUIET_DEADLINE_S):
        raise WaitTimeout("in-flight writes did not finish after the loss of quorum")
    began_ns = time.monotonic_ns()
    await terminate(survivor).inject(rig)
    command, told = target.recovery_command(spec), ""
    if command is not None:
        told = await run(command, rig.recorder.directory / "logs" / f"recover-{rig.trial}.txt")
    argv = target.recovered_argv(spec, told)
    cluster.prepare(survivor, argv)
    rig.start_node(survivor)
    await rig.stable(timeout=START_DEADLINE_S)
    revision = await _revision(rig, survivor)
    rig.record(
        Recovered, node=survivor, command=" ".join(command or argv), revision=revision, began_ns=began_ns, told=told
    )
    cluster.prepare(survivor, target.restart_argv(argv))
    rig.workload.resume()
    return began_ns


async def _revision(rig: Rig, node: str) -> int:
    """Return the revision of the node's last write. Its current revision may be far higher after a recovery."""
    address = rig.cluster[node].spec.client
    api = NodeApi(address.host, address.port)
    try:
        revision = await api.last_written(timeout=5.0)
    except AttemptFailed as error:
        raise WaitTimeout(f"cannot read from the survivor: {error}") from error
    finally:
        await api.close()
    return revision


async def run(command: list[str], output: Path) -> str:
    """Run a recovery command and return its output. Raises `WaitTimeout` if it fails or times out."""
    process = ManagedProcess("recover", command, log_path=output)
    process.start()
    try:
        status = await process.wait_async(COMMAND_DEADLINE_S)
    except ProcessError as error:
        raise WaitTimeout(str(error)) from None
    finally:
        process.kill()
    told = _printed(output)
    if status != 0:
        last = " ".join(told.strip().splitlines()[-1:])
        raise WaitTimeout(f"{' '.join(command)} exited with status {status}: {last}")
    return told


def _printed(output: Path) -> str:
    return output.read_text(errors="replace")


def forfeited(case: Case) -> list[Op]:
    """Return the writes acknowledged before a recovery at a revision that the survivor did not have."""
    recoveries = [trial.recovered for trial in case.trials if trial.recovered is not None]
    return [
        op
        for op in case.record.history
        if op.outcome is Outcome.OK
        and any(op.return_ns < each.at_ns and op.revision > each.revision for each in recoveries)
    ]


def without_forfeited(case: Case) -> Case:
    """Return the case with the forfeited writes marked as unknown, so that they may be present or absent."""
    gone = {op.key for op in forfeited(case)}
    history = [
        msgspec.structs.replace(op, outcome=Outcome.INFO, revision=0) if op.key in gone else op
        for op in case.record.history
    ]
    return Case(msgspec.structs.replace(case.record, history=history))


def recovery_ms(case: Case) -> list[tuple[int, float]]:
    """Return, for each trial, the time from stopping the survivor to the first acknowledged write."""
    values = []
    for trial in case.trials:
        if trial.recovered is None:
            continue
        first = next((ns for ns in case.ack_ns if ns >= trial.recovered.at_ns), None)
        if first is not None:
            values.append((trial.number, (first - trial.recovered.began_ns) / 1e6))
    return values


def growth_ms(case: Case) -> list[tuple[int, float]]:
    """Return, for each trial, the time from the recovery until all nodes had rejoined and caught up."""
    return [
        (trial.number, (trial.caught_up.at_ns - trial.recovered.at_ns) / 1e6)
        for trial in case.trials
        if trial.recovered is not None and trial.caught_up is not None and trial.caught_up.ok
    ]


def check_recovery(case: Case) -> Check:
    """Check that the survivor resumed service within ``recover_max_ms``."""
    stuck = [t.number for t in case.trials if t.resumed is not None and not t.resumed.ok]
    return check_longest("recovered", recovery_ms(case), stuck, case.plan.threshold("recover_max_ms"))


def check_what_could_be_missing(case: Case) -> Check:
    """List the acknowledged writes above the survivor's revision, which may be missing.

    These do not count against the target, because their disks were destroyed. The `rpo` check verifies that nothing
    else is missing.
    """
    threshold = "counted and listed; nothing below the survivor's revision"
    recoveries = [(trial.number, trial.recovered) for trial in case.trials if trial.recovered is not None]
    if not recoveries:
        return Check("could-be-missing", Verdict.INCONCLUSIVE, "nothing was recovered", threshold)
    gone = sorted(forfeited(case), key=lambda op: op.revision)
    begins = ", ".join(f"trial {number}: above revision {each.revision}" for number, each in recoveries)
    listed = shorten(f"trial {op.trial}: {op.key}, acknowledged by {op.node} at revision {op.revision}" for op in gone)
    return Check("could-be-missing", Verdict.PASS, f"{len(gone)} acknowledged writes ({begins})", threshold, listed)


def check_grown(case: Case) -> Check:
    """Check that all nodes rejoined and caught up within ``rejoin_max_ms``."""
    recovered = [trial for trial in case.trials if trial.recovered is not None]
    behind = [trial.number for trial in recovered if trial.caught_up is not None and not trial.caught_up.ok]
    return check_longest("grown-again", growth_ms(case), behind, case.plan.threshold("rejoin_max_ms"))
