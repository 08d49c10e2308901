"""The steps that create a split brain, then detect and resolve it with `plasma ha`."""

import asyncio
import contextlib
import time
from pathlib import Path

import msgspec

from plasmacloud.lab.targets.election.val13x import names
from plasmacloud.lab.targets.election.val13x.observations import CommandResult
from plasmacloud.lab.targets.election.val13x.rig import Val13xRig

_STEAL_S = 10.0
_LOCK = """
SELECT classid::bigint, objid::bigint, pid FROM pg_locks
WHERE locktype = 'advisory' AND granted AND objsubid = 1 AND pid = (SELECT lock_pid FROM leadership_state LIMIT 1)
"""
_HELD_BY = "SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND granted AND pid = $1"


async def split_brain_detect_recover(rig: Val13xRig) -> None:
    """Resolve a forged lock holder with `promote-leader`, then a stolen lock with `manual-reconcile`."""
    transcript = rig.directory / names.SPLIT_BRAIN_FILE
    await run_command(rig, transcript, "detect")
    await _forged_holder(rig, transcript)
    await _stolen_lock(rig, transcript)


async def _forged_holder(rig: Val13xRig, transcript: Path) -> None:
    """Make the election's row name a holder that does not hold the lock, then recover."""
    leader = await rig.leader()
    await rig.begin_trial(leader)
    rig.doing("forging the lock holder")
    rig.record_fault(names.FORGE_HOLDER, leader)
    rows = await rig.postgres.fetch(
        "UPDATE leadership_state SET holder_id = $1, lock_pid = 1 RETURNING holder_id", names.INTRUDER
    )
    text = f"UPDATE leadership_state: holder_id is now {rows}, and {leader} holds the lock"
    rig.record_proof(names.FORGE_HOLDER, rows == [(names.INTRUDER,)], text)
    await run_command(rig, transcript, "detect")
    await run_as_operator(rig, transcript, "recover", "--strategy", "promote-leader", "--reason", "a forged holder")
    await rig.leader()
    resumed = await rig.resumed(time.monotonic_ns())
    await run_command(rig, transcript, "detect")
    await rig.end_trial(ok=resumed)


async def _stolen_lock(rig: Val13xRig, transcript: Path) -> None:
    """Let a non-candidate session take the lock so that no server can lead, then recover."""
    leader = await rig.leader()
    await rig.begin_trial(leader)
    rig.doing("stealing the lock")
    ((high, low, lock_pid),) = await rig.postgres.fetch(_LOCK)
    key = (high << 32 | low) - (1 << 64 if high >= 1 << 31 else 0)
    thief = await rig.postgres.connect(timeout=5.0)
    try:
        await thief.execute("SET application_name = 'val13x thief'; SET lock_timeout = '9s'")
        pid = await thief.fetchval("SELECT pg_backend_pid()")
        stealing = asyncio.create_task(thief.execute(f"SELECT pg_advisory_lock({key})", timeout=_STEAL_S))
        await asyncio.sleep(1.0)  # candidates requeue after 0.5 s, which puts the thief first
        rig.record_fault(names.STEAL_LOCK, leader)
        await rig.postgres.fetch("SELECT pg_terminate_backend($1)", lock_pid)
        with contextlib.suppress(Exception):  # the proof below records whether it got the lock
            await stealing
        held = await rig.postgres.fetch(_HELD_BY, pid)
        text = f"pg_locks: session {pid}, which is not a candidate, {'holds' if held else 'does not hold'} the lock"
        rig.record_proof(names.STEAL_LOCK, bool(held), text)
        await run_command(rig, transcript, "detect")
        await run_as_operator(rig, transcript, "recover", "--strategy", "manual-reconcile", "--reason", "a stolen lock")
    finally:
        thief.terminate()  # the operator's manual step
    released_ns = time.monotonic_ns()
    await run_as_operator(rig, transcript, "release", "--reason", "the thief is gone")
    await rig.leader()
    resumed = await rig.resumed(released_ns)
    await run_command(rig, transcript, "detect")
    await rig.end_trial(ok=resumed)


class _Finding(msgspec.Struct, frozen=True):
    kind: str


class _Answer(msgspec.Struct, frozen=True):
    findings: tuple[_Finding, ...] = ()
    actions: tuple[str, ...] = ()
    leader_id: str = ""


async def run_command(rig: Val13xRig, transcript: Path, *words: str) -> None:
    """Run `plasma ha split-brain` against all servers, append its output to ``transcript``, and record the result."""
    where = [word for server in rig.servers.values() for word in ("--server", server.url)]
    printed = await rig.plasma("ha", "split-brain", *words, *where, "-o", "json")
    with transcript.open("a", encoding="utf-8") as file:
        file.write(printed + "\n")
    head, _, tail = printed.rpartition("exit status ")
    start, end = head.find("\n{"), head.rfind("}")
    try:
        said = msgspec.json.decode(head[start : end + 1], type=_Answer)
    except msgspec.DecodeError:
        said = _Answer()
    rig.observe(
        CommandResult(
            at_ns=time.monotonic_ns(),
            trial=rig.trial,
            command=" ".join(words[: 3 if words[0] == "recover" else 1]),
            status=int(tail.split()[0]),
            findings=tuple(finding.kind for finding in said.findings),
            actions=said.actions,
            leader_id=said.leader_id,
        )
    )


async def run_as_operator(rig: Val13xRig, transcript: Path, *words: str) -> None:
    """Like `run_command`, but pass ``--operator``, which commands that change state require."""
    await run_command(rig, transcript, *words, "--operator", names.OPERATOR)
