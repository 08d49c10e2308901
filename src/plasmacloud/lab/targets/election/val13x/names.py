"""The names of VAL13X's checks, nodes, faults and evidence files."""

import msgspec

from plasmacloud.base.errors import ConfigError

NODE1, NODE2 = "cp-val13x-node1", "cp-val13x-node2"
NODES = (NODE1, NODE2)
DATABASES = ("postgres", "postgres-2")
"""The database names. The first starts as the primary; a failover swaps the roles but not the names."""
HOSTS = {NODE1: "n1", NODE2: "n2"}
DATABASE_HOST = "db"
INTRUDER = "cp-val13x-intruder"
OPERATOR = "val13x"

SIGSTOP = "sigstop_leader"
PARTITION = "partition_leader"
PG_STOP = "pg_immediate_stop"
PG_KILL = "pg_sigkill"
KILLS = "writes_through_kills"
STALE = "stale_leader_write_refused"
STANDBY_LOST = "sync_standby_lost"
SYNC_FAILOVER = "sync_failover"
POOLER = "pooler_refused"
SPLIT_BRAIN = "split_brain_detect_recover"


class ScenarioSpec(msgspec.Struct, frozen=True):
    """The definition of one scenario.

    ``faults`` names the faults that each repetition injects, in order. ``repeated`` says whether ``--trials`` repeats
    the scenario.
    """

    identifier: str
    faults: tuple[str, ...]
    repeated: bool = True


FREEZE, CUT, STOP_POSTGRES, KILL_POSTGRES = "freeze", "partition", "postgres-stop", "postgres-kill"
TERM, KILL, OVERTAKE = "terminate", "kill", "epoch-raised"
KILL_STANDBY, KILL_PRIMARY = "standby-kill", "primary-kill"
FORGE_HOLDER, STEAL_LOCK = "forged-holder", "stolen-lock"

SCENARIOS = {
    SIGSTOP: ScenarioSpec("VAL13X-01", (FREEZE,)),
    PARTITION: ScenarioSpec("VAL13X-02", (CUT,)),
    PG_STOP: ScenarioSpec("VAL13X-03", (STOP_POSTGRES,)),
    PG_KILL: ScenarioSpec("VAL13X-04", (KILL_POSTGRES,)),
    KILLS: ScenarioSpec("VAL13X-05", (TERM, KILL)),
    STALE: ScenarioSpec("VAL13X-06", (OVERTAKE,)),
    STANDBY_LOST: ScenarioSpec("VAL13X-07", (KILL_STANDBY,)),
    SYNC_FAILOVER: ScenarioSpec("VAL13X-08", (KILL_PRIMARY,)),
    POOLER: ScenarioSpec("VAL13X-09", (), repeated=False),
    SPLIT_BRAIN: ScenarioSpec("VAL13X-10", (FORGE_HOLDER, STEAL_LOCK), repeated=False),
}
"""The scenarios in execution order. Those that need a standby run after those that do not."""
CUT_POWER = (PG_KILL, STANDBY_LOST, SYNC_FAILOVER)
"""The scenarios in which a database is killed and loses its unsynced writes."""

FACTS = "val13x-facts.jsonl"
EPOCHS = "val13x-leader-epochs.jsonl"
AUDIT = "val13x-audit.jsonl"
STATUS = "val13x-status.txt"
POOLER_FILE = "val13x-09-pooler.txt"
SPLIT_BRAIN_FILE = "val13x-10-split-brain.txt"
REPORT_TEXT = "val13x-report.txt"
REPORT_JSON = "val13x-report.json"


def title(name: str) -> str:
    """Return a scenario's full title, such as ``VAL13X-01 sigstop_leader``."""
    return f"{SCENARIOS[name].identifier} {name}"


def session_log(number: int, session: int) -> str:
    return f"val13x-node{number}-s{session}.log"


def chosen(only: tuple[str, ...]) -> tuple[str, ...]:
    """Return the scenarios selected by name or identifier (default: all) in execution order. Raises `ConfigError`."""
    by_identifier = {spec.identifier: name for name, spec in SCENARIOS.items()}
    wanted = {by_identifier.get(each.upper(), each) for each in only}
    unknown = wanted - SCENARIOS.keys()
    if unknown:
        raise ConfigError(
            f"val13x has no scenario {', '.join(sorted(unknown))}", hint=f"choose from: {', '.join(SCENARIOS)}"
        )
    return tuple(name for name in SCENARIOS if not wanted or name in wanted)


def planned_trials(names: tuple[str, ...], trials: int) -> int:
    """Return the number of faults that a complete run of these scenarios injects."""
    return sum(len(SCENARIOS[name].faults) * (trials if SCENARIOS[name].repeated else 1) for name in names)
