"""The steps of VAL13, in order. Each step writes its evidence file; the checks are in `checks`."""

import asyncio
import signal
import time

import msgspec

from plasmacloud.lab.engine.etcd_connection import AttemptFailed
from plasmacloud.lab.engine.status_poller import WaitTimeout
from plasmacloud.lab.targets.election.api import HEALTHY, LOST, ServerApi
from plasmacloud.lab.targets.election.epochs import EpochRow
from plasmacloud.lab.targets.election.rig import ElectionRig
from plasmacloud.lab.targets.election.val13 import names
from plasmacloud.lab.targets.election.val13.names import NODE1, NODE2
from plasmacloud.postgres import StopMode
from plasmacloud.verify.files import encode_lines

TABLE = "val13_probe"
CREATE = f"CREATE TABLE {TABLE} (id integer PRIMARY KEY, note text NOT NULL)"
INSERT = f"INSERT INTO {TABLE} (id, note) VALUES (1, 'pre-kill')"
SELECT = f"SELECT note FROM {TABLE} WHERE id = 1"
EPOCHS = (
    "SELECT epoch, timeline, holder_id, acquired_at::text, coalesce(resigned_at::text, ''), notes FROM leader_epochs"
)
BASELINE_WRITES = 100
GIVE_UP_S = 30.0


async def drive(rig: ElectionRig) -> None:
    """Run all steps. Raises `WaitTimeout` if the system does not reach a required state."""
    await _baseline(rig)
    await _planned_failover(rig)
    await _postgres_crash(rig)
    await _rapid_cycles(rig)
    killed_ms = await fail_over(rig, NODE1, NODE2, signal.SIGKILL)
    _write(rig, names.KILL_TIMING, names.timing_line(killed_ms, "KILL"))
    _reached(killed_ms, NODE2)
    await _more_trials(rig)
    rig.doing("VAL13-10: still the leader")
    await rig.traffic(BASELINE_WRITES)
    _write(rig, names.FINAL_STATUS, await rig.ha_status(NODE2))
    await rig.finish()
    rows = await rig.postgres.fetch(f"{EPOCHS} ORDER BY epoch")
    _write(rig, names.EPOCHS, encode_lines(EpochRow(*row) for row in rows).decode())


async def _baseline(rig: ElectionRig) -> None:
    """Run VAL13-01 and 02: node 1 becomes the leader, node 2 follows, and a row is written."""
    await rig.start_postgres()
    _write(rig, names.TABLE_CREATE, await _sql(rig, CREATE))
    try:
        rig.start_server(NODE1)
        await rig.answering(NODE1)
        await rig.leader(NODE1)
        rig.start_server(NODE2)
        await rig.answering(NODE2)
        rig.workload.start()
        await rig.traffic(BASELINE_WRITES)
    except WaitTimeout:  # no leader: record the servers' status as evidence
        await _who_leads(rig)
        raise
    await _who_leads(rig)
    _write(rig, names.PRE_KILL_WRITE, await _sql(rig, INSERT))


async def _who_leads(rig: ElectionRig) -> None:
    for name, file in ((NODE1, names.NODE1_STATUS), (NODE2, names.NODE2_STATUS)):
        if rig.servers[name].running:
            _write(rig, file, await rig.ha_status(name) + _count_line(rig, name))


async def _planned_failover(rig: ElectionRig) -> None:
    """Run VAL13-03, 04 and 05: node 1 gets SIGTERM, node 2 takes over, and the row survives."""
    took_ms = await fail_over(rig, NODE1, NODE2, signal.SIGTERM)
    _write(rig, names.TERM_TIMING, names.timing_line(took_ms, "TERM"))
    _reached(took_ms, NODE2)
    _write(rig, names.STATUS_AFTER, await rig.ha_status(NODE2))
    _write(rig, names.DATA_PROBE, await _row(rig))
    _write(rig, names.WRITE_READY, await _write_ready(rig, NODE2))


async def _postgres_crash(rig: ElectionRig) -> None:
    """Run VAL13-06 and 07: stop PostgreSQL in immediate mode and restart it. Node 2 is the leader afterwards.

    Node 1 stays down: otherwise either node could win after the restart, and the next steps expect node 2.
    """
    await rig.leader(NODE2)
    await rig.begin_trial(NODE2)
    rig.doing("VAL13-06: PostgreSQL stopped")
    began_ns = await rig.stop_postgres(StopMode.IMMEDIATE, "postgres-stop")
    lost = await _quorums(rig, LOST, rig.plan.threshold("quorum_lost_max_s") + 5, since_ns=began_ns)
    _write(rig, names.QUORUM_LOST, lost)
    rig.doing("VAL13-07: PostgreSQL restarted")
    again_ns = time.monotonic_ns()
    await rig.restart_postgres()
    healthy = await _quorums(rig, HEALTHY, rig.plan.recovery_deadline_s, since_ns=again_ns)
    _write(rig, names.QUORUM_HEALTHY, healthy)
    _write(rig, names.DATA_AFTER_RESTART, await _row(rig))
    resumed = await rig.resumed(again_ns)
    await rig.end_trial(ok=resumed)


async def _rapid_cycles(rig: ElectionRig) -> None:
    """Run VAL13-08: terminate and restart the leader three times in a row. Node 1 is the leader afterwards."""
    rig.start_server(NODE1)
    await rig.answering(NODE1)
    took: list[int] = []
    for number, (leader, follower) in enumerate(((NODE2, NODE1), (NODE1, NODE2), (NODE2, NODE1)), 1):
        ms = await fail_over(rig, leader, follower, signal.SIGTERM)
        took.append(ms)
        led = ", ".join(status.node_id for status in rig.watcher.leaders()) or "nobody"
        lines = f"cycle={number}  {names.timing_line(ms, 'TERM')}stopped={leader}  leader={led}\n{await _row(rig)}"
        _write(rig, names.CYCLES[number - 1], lines)
        _reached(ms, follower)
        rig.start_server(leader)
        await rig.answering(leader)
    _write(rig, names.RAPID_SUMMARY, names.summary_line(took))
    _write(rig, names.POST_CYCLE_STATUS, await rig.ha_status(NODE1))
    _write(rig, names.DATA_AFTER_RAPID, await _row(rig))


async def _more_trials(rig: ElectionRig) -> None:
    """Repeat both failovers ``trials`` - 1 times. Each round begins and ends with only node 2 running."""
    lines: list[str] = []
    for number in range(2, rig.plan.trials + 1):
        rig.progress.trial = number
        for leader, follower, signum in ((NODE2, NODE1, signal.SIGTERM), (NODE1, NODE2, signal.SIGKILL)):
            rig.start_server(follower)
            await rig.answering(follower)
            ms = await fail_over(rig, leader, follower, signum)
            lines.append(f"trial={number}  {names.timing_line(ms, signum.name.removeprefix('SIG'))}")
            _write(rig, names.MORE_TRIALS, "".join(lines))
            _reached(ms, follower)


async def fail_over(rig: ElectionRig, leader: str, follower: str, signum: signal.Signals) -> int:
    """Signal the leader and return the failover time in ms, or 99999 if the follower never takes over.

    The measurement is the one that VAL13 specifies: count the "acquired leadership" lines in the follower's current
    session log, take the start time, send the signal, and poll every 50 ms until the count rises.
    """
    await rig.leader(leader)
    await rig.begin_trial(leader)
    fault = "terminate" if signum is signal.SIGTERM else "kill"
    rig.doing(f"{signum.name} to {leader}")
    before = rig.servers[follower].count_in_log(names.ACQUIRED)
    start_ns = time.monotonic_ns()
    at_ns = rig.signal_server(leader, signum, fault)
    took_ms, resumed, _ = await asyncio.gather(
        _until_acquired(rig, follower, before, start_ns), rig.resumed(at_ns), rig.record_exit(leader, signum, fault)
    )
    await rig.end_trial(ok=resumed)
    return took_ms


async def _until_acquired(rig: ElectionRig, follower: str, before: int, start_ns: int) -> int:
    server = rig.servers[follower]
    while (elapsed_ns := time.monotonic_ns() - start_ns) < GIVE_UP_S * 1e9:
        if server.count_in_log(names.ACQUIRED) > before:
            return round(elapsed_ns / 1e6)
        await asyncio.sleep(names.LOG_POLL_S)
    return names.NEVER_MS


def _reached(took_ms: int, follower: str) -> None:
    if took_ms >= names.NEVER_MS:
        raise WaitTimeout(f"{follower} did not acquire leadership within {GIVE_UP_S:g} s")


async def _quorums(rig: ElectionRig, wanted: str, timeout: float, *, since_ns: int) -> str:
    """Poll each running server until its quorum health is ``wanted``, and return the evidence as JSON.

    The document is node 2's response, plus each server's response and its delay after ``since_ns``.
    """
    servers = [name for name in reversed(names.NODES) if rig.servers[name].running]
    answers = await asyncio.gather(*(rig.quorum(name, wanted, timeout=timeout) for name in servers))
    document: dict[str, object] = {}
    if answers:
        document = msgspec.json.decode(answers[0][0], type=dict[str, object])
    document["servers"] = {
        name: {"reached": came, "after_ms": round((at_ns - since_ns) / 1e6, 1), "answer": msgspec.Raw(body)}
        for name, (body, at_ns, came) in zip(servers, answers, strict=True)
    }
    return msgspec.json.format(msgspec.json.encode(document), indent=2).decode() + "\n"


async def _write_ready(rig: ElectionRig, name: str) -> str:
    server = rig.servers[name]
    api = ServerApi(server.host, server.port)
    try:
        answer = await api.get("/v1/health/write-ready", timeout=5.0)
        return f"GET {server.url}/v1/health/write-ready\n{answer.status}\n{answer.body.decode(errors='replace')}\n"
    except AttemptFailed as error:
        return f"GET {server.url}/v1/health/write-ready\n{error}\n"
    finally:
        api.close()


async def _sql(rig: ElectionRig, statement: str) -> str:
    return f"{statement};\n{await rig.postgres.execute(statement)}\n"


async def _row(rig: ElectionRig) -> str:
    """Return a transcript of reading the probe row from PostgreSQL."""
    rows = await rig.postgres.fetch(SELECT)
    return (
        f"{SELECT};\n"
        + "".join(f"note = {note}\n" for (note,) in rows)
        + f"({len(rows)} row{'s' * (len(rows) != 1)})\n"
    )


def _count_line(rig: ElectionRig, name: str) -> str:
    server = rig.servers[name]
    return f"{server.log_path.name}: {server.count_in_log(names.ACQUIRED)} x {names.ACQUIRED!r}\n"


def _write(rig: ElectionRig, name: str, text: str) -> None:
    (rig.directory / name).write_text(text, encoding="utf-8")
