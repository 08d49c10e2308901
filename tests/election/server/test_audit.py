"""An audit entry that PostgreSQL cannot store as it is does not block later entries."""

import pytest
from contest import connect, new_election, run, url_of

from plasmacloud.election.schema import ensure_schema
from plasmacloud.election.server.audit import Audit
from plasmacloud.election.server.database import Database
from plasmacloud.postgres import PostgresServer


@pytest.mark.parametrize("reason", ["a\0b", "\N{SNOWMAN}\0"])
def test_an_unstorable_reason_is_escaped_and_later_entries_are_written(server: PostgresServer, reason: str) -> None:
    async def main() -> None:
        election = new_election()
        admin = await connect(server)
        await ensure_schema(admin, election)
        database = Database(url_of(server), name="test")
        audit = Audit(database, election=election, node_id="n1")
        await audit.record("ann", "failover", "requested", reason=reason, more=[{"reason": reason}])
        await audit.record("ann", "failover", "done", reason="drill")
        await audit.close()
        await database.close()
        rows = await admin.fetch(
            "SELECT outcome, details->>'reason' AS reason FROM ha_audit WHERE election = $1 ORDER BY id", election
        )
        written = reason.encode("unicode_escape").decode()
        assert [tuple(row) for row in rows] == [("requested", written), ("done", "drill")]
        assert (audit.waiting, audit.lost) == (0, 0)

    run(main())
