"""Stopping a candidate while it connects leaks no session, which could otherwise hold the lock."""

import asyncio
import gc

from contest import contend, new_election, run, until_fetched, url_of

from plasmacloud.postgres import PostgresServer


def test_a_candidate_that_is_stopped_while_it_connects_closes_what_it_opened(server: PostgresServer) -> None:
    async def main() -> None:
        for turns in range(0, 120, 6):  # Stop the candidate at a different stage of connecting each time.
            candidate = contend(url_of(server), "a", new_election())
            for _ in range(turns):
                await asyncio.sleep(0.0005)
            await candidate.end()
        await asyncio.sleep(0)
        gc.collect()  # a connection that nobody closed would complain now
        seen = "SELECT count(*) FROM pg_stat_activity WHERE application_name LIKE 'election %'"

        await until_fetched(server, f"SELECT 1 WHERE ({seen}) = 0", what="all sessions are closed")

    run(main())
