"""The participants of an election. Each server periodically rewrites its own row as its quorum monitor's probe.

This heartbeat has four purposes. Its commit proves that the database accepts writes. Its content tells every server the
names and URLs of the others. Its age shows which servers are alive, using only the database's clock, so the clocks of
two machines are never compared. And the row's previous content reveals another server with the same node ID.

`election_holds` is defined here because it also belongs to the servers rather than the electors. While an election has
a row in that table, a trigger rejects every new epoch, so no node can be elected.
"""

import secrets
from typing import Any

import msgspec

from plasmacloud.election.lock_key import lock_key

HELD_SQLSTATE = "PLH01"
_PROOF = 2
STOPPED = "stopped"
STANDS_BACK = "stands-back"
"""The role reported by a node that has just handed over leadership and is briefly not contending."""

DDL = f"""
CREATE TABLE IF NOT EXISTS election_contenders (
    election text NOT NULL,
    node_id text NOT NULL,
    url text NOT NULL,
    role text NOT NULL,
    epoch text NOT NULL DEFAULT '',
    seen_at timestamptz NOT NULL DEFAULT clock_timestamp(),
    instance text NOT NULL DEFAULT '', -- of the run that wrote the row
    joined bigint NOT NULL DEFAULT 0, -- when that run wrote its first one, in microseconds
    PRIMARY KEY (election, node_id)
);
ALTER TABLE election_contenders ADD COLUMN IF NOT EXISTS instance text NOT NULL DEFAULT '';
ALTER TABLE election_contenders ADD COLUMN IF NOT EXISTS joined bigint NOT NULL DEFAULT 0;
CREATE TABLE IF NOT EXISTS election_holds (
    election text PRIMARY KEY,
    operator text NOT NULL,
    reason text NOT NULL,
    since timestamptz NOT NULL DEFAULT clock_timestamp()
);
CREATE OR REPLACE FUNCTION election_held() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE held election_holds%ROWTYPE;
BEGIN
    SELECT * INTO held FROM election_holds WHERE election = NEW.election;
    IF FOUND THEN
        RAISE EXCEPTION 'elections of % are held off by %: %', NEW.election, held.operator, held.reason
            USING ERRCODE = '{HELD_SQLSTATE}', HINT = 'plasma ha split-brain release';
    END IF;
    RETURN NEW;
END $$;
CREATE OR REPLACE TRIGGER election_held BEFORE INSERT ON leader_epochs
    FOR EACH ROW EXECUTE FUNCTION election_held();
"""
"""SQL that creates the participant tables. It must run after `schema.DDL`."""

_CREATION_KEY = lock_key("contender schema")
_IS_THERE = """
SELECT to_regclass('election_holds') IS NOT NULL AND EXISTS (
    SELECT FROM pg_attribute WHERE attrelid = to_regclass('election_contenders') AND attname = 'joined')
"""

BEAT_SQL = """
WITH before AS (
    SELECT instance, url, joined FROM election_contenders WHERE election = $1 AND node_id = $2
), now AS (
    INSERT INTO election_contenders (election, node_id, url, role, epoch, instance, joined)
    VALUES ($1, $2, $3, $4, $5, $6,
            coalesce(nullif($7::bigint, 0), (extract(epoch FROM clock_timestamp()) * 1000000)::bigint))
    ON CONFLICT (election, node_id) DO UPDATE
    SET url = excluded.url, role = excluded.role, epoch = excluded.epoch, seen_at = clock_timestamp(),
        instance = excluded.instance, joined = excluded.joined
    RETURNING joined
)
SELECT now.joined AS own, before.instance, before.url, before.joined FROM now LEFT JOIN before ON true
"""
"""SQL that writes a server's row and returns its previous content.

``$6`` is the instance ID and ``$7`` is the time at which it joined, or 0 for now.
"""

_LIST_SQL = """
SELECT node_id, url, role, epoch, extract(epoch FROM clock_timestamp() - seen_at)::float8 AS age_s
FROM election_contenders WHERE election = $1 ORDER BY node_id
"""


class Participant(msgspec.Struct, frozen=True):
    """A server as described by its last heartbeat. ``age_s`` is the heartbeat's age by the database's clock."""

    node_id: str
    url: str
    role: str
    epoch: str
    age_s: float

    def alive(self, within_s: float) -> bool:
        """Return whether the server is participating and has sent a heartbeat in the last ``within_s`` seconds."""
        return self.role != STOPPED and self.age_s <= within_s

    def waits(self, within_s: float) -> bool:
        """Return whether the server would take over now. Another server's row that says ``leader`` is out of date."""
        return self.alive(within_s) and self.role not in (STANDS_BACK, "leader")


class ServerIncarnation(msgspec.Struct, frozen=True):
    """One process incarnation of a server. ``joined`` is the time of its first heartbeat, or 0 if unknown."""

    instance: str
    url: str
    joined: int


class DuplicateDetector:
    """Detector for duplicate node IDs, based on who overwrites this server's row. It does no I/O.

    Whatever the row contained before the first heartbeat belongs to an earlier incarnation. After that, only a server
    with the same ID writes it, and the server that joined later must leave. Two overwrites are required as proof,
    because one could be a delayed last write of an earlier incarnation.
    """

    def __init__(self) -> None:
        self.instance = secrets.token_hex(8)
        self.joined = 0
        self.twin: ServerIncarnation | None = None
        self._overwritten = 0

    def wrote(self, before: ServerIncarnation | None, *, joined: int) -> None:
        """Record a heartbeat, given the row's previous content and the time at which this incarnation joined."""
        first, self.joined = self.joined == 0, joined
        if not first and before is not None and before.instance not in ("", self.instance):
            self._overwritten += 1
            if self._overwritten >= _PROOF:
                self.twin = before

    @property
    def must_leave(self) -> bool:
        """Whether another server with the same node ID joined first."""
        twin = self.twin
        return twin is not None and twin.joined > 0 and (twin.joined, twin.instance) < (self.joined, self.instance)


class ElectionPause(msgspec.Struct, frozen=True):
    """An operator's hold that suspends an election."""

    operator: str
    reason: str
    since: str


async def ensure_participant_schema(connection: Any) -> None:
    """Create the participant tables if they are missing. The asyncpg connection must not be in a transaction."""
    if await connection.fetchval(_IS_THERE):
        return
    async with connection.transaction():
        await connection.execute(f"SELECT pg_advisory_xact_lock({_CREATION_KEY})")
        await connection.execute(DDL)


async def list_contenders(connection: Any, election: str) -> tuple[Participant, ...]:
    """Return all past and present participants, sorted by node ID."""
    return tuple(Participant(**row) for row in await connection.fetch(_LIST_SQL, election))


async def read_pause(connection: Any, election: str) -> ElectionPause | None:
    row = await connection.fetchrow("SELECT operator, reason, since FROM election_holds WHERE election = $1", election)
    return ElectionPause(row["operator"], row["reason"], row["since"].isoformat()) if row else None
