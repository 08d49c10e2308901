"""Two servers with the same ID are detected, and the later one exits. A restart is not a duplicate."""

import asyncio
import json
import signal
from collections.abc import Iterator

import pytest
from server_rig import Rig, new_name, running_rig

from plasmacloud.base.errors import ExitCode
from plasmacloud.election.leadership import Epoch
from plasmacloud.election.participants import DDL, DuplicateDetector, ServerIncarnation, ensure_participant_schema
from plasmacloud.election.server.split_brain import Claim, ElectionSnapshot, judge
from plasmacloud.election.session_names import is_candidate, session_name, session_names
from support.wait import DEADLINE_S, wait_until

OTHER = ServerIncarnation("other", "http://other", 5)


def test_the_row_of_an_earlier_run_is_not_a_duplicate() -> None:
    own = DuplicateDetector()
    own.wrote(OTHER, joined=7)
    for _ in range(5):
        own.wrote(ServerIncarnation(own.instance, "http://own", 7), joined=7)
    assert own.twin is None
    assert not own.must_leave


def test_a_late_write_of_an_earlier_run_is_not_a_duplicate() -> None:
    own = DuplicateDetector()
    own.wrote(OTHER, joined=7)
    own.wrote(OTHER, joined=7)
    own.wrote(ServerIncarnation(own.instance, "http://own", 7), joined=7)
    assert own.twin is None


@pytest.mark.parametrize(("joined", "leaves"), [(7, True), (3, False)])
def test_the_later_of_two_duplicates_exits(joined: int, leaves: bool) -> None:
    own = DuplicateDetector()
    own.wrote(None, joined=joined)
    own.wrote(OTHER, joined=joined)
    own.wrote(OTHER, joined=joined)
    assert own.twin == OTHER
    assert own.must_leave is leaves


def test_exactly_one_of_two_simultaneous_duplicates_exits() -> None:
    one, two = DuplicateDetector(), DuplicateDetector()
    before: ServerIncarnation | None = None
    for _ in range(3):
        for each, url in ((one, "http://one"), (two, "http://two")):
            each.wrote(before, joined=9)
            before = ServerIncarnation(each.instance, url, 9)
    assert one.must_leave is not two.must_leave


def test_a_row_without_an_instance_is_not_a_duplicate() -> None:
    own = DuplicateDetector()
    for _ in range(4):
        own.wrote(ServerIncarnation("", "http://old", 0), joined=7)
    assert own.twin is None


def test_split_brain_detection_names_duplicates() -> None:
    claims = (
        Claim("n1", "http://a", True, Epoch(1, 1), "i1"),
        Claim("n1", "http://b", False, Epoch(1, 1), "i2"),
        Claim("n2", "http://c", False, Epoch(1, 1), "i3"),
    )
    (finding,) = judge(ElectionSnapshot("jobs", claims, ()))
    assert (finding.kind, finding.about) == ("duplicate-id", "n1")
    assert finding.evidence == {"http://a": "instance i1", "http://b": "instance i2"}
    assert judge(ElectionSnapshot("jobs", claims[1:], ())) == []


def test_session_names_are_unique_and_fit_in_63_bytes() -> None:
    assert session_name("lock", "scheduler", "n1") == "election lock scheduler n1"
    long = [f"{'election-of-a-long-name' * 3}{i}" for i in range(3)] + ["zürich", "zurich"]
    names = {session_name("state", election, node) for election in long for node in long}
    assert len(names) == len(long) ** 2
    assert all(len(name.encode()) <= 63 and name.isascii() and is_candidate(name) for name in names)
    for election in long:
        beginning = session_names(election)[1]
        assert sum(name.startswith(beginning) for name in names) == len(long)


@pytest.fixture(scope="module")
def shared_rig(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rig]:
    with running_rig(tmp_path_factory.mktemp("twins")) as rig:
        yield rig


@pytest.fixture
def rig(shared_rig: Rig) -> Iterator[Rig]:
    """Yield the shared database, and stop the test's servers afterwards."""
    yield shared_rig
    shared_rig.stop_servers()


def test_a_second_server_with_the_same_id_exits_and_the_first_keeps_leading(rig: Rig) -> None:
    election = new_name()
    first = rig.server("n1", election=election)
    first.wait_ready()
    wait_until(lambda: first.leads, "it leads")
    second = rig.server("n1", election=election)
    assert second.process.wait(DEADLINE_S) == ExitCode.CONFIG
    assert f"another server has already joined the election as 'n1': {first.url}" in second.log
    assert "--id" in second.log
    wait_until(lambda: "another server has the same id" in first.log, "the first one has noticed")
    assert second.url in first.log
    assert first.leads
    assert first.status()["epoch"] == "1.1"
    wait_until(
        lambda: any(row["url"] == first.url and row["alive"] for row in first.get("/v1/ha/nodes")),
        "the row is the first one's again",
    )


def test_split_brain_detection_finds_two_running_servers_with_one_id(rig: Rig) -> None:
    """The long heartbeat interval leaves time for the query before the later server exits."""
    election = new_name()
    slow = ["--quorum-monitor-interval", "20s"]
    first = rig.server("n1", *slow, election=election)
    first.wait_ready()
    wait_until(lambda: first.leads, "it leads")
    second = rig.server("n1", *slow, "--peer", first.url, election=election)
    second.wait_ready()
    looked = second.get("/v1/ha/split-brain")
    assert [finding["kind"] for finding in looked["findings"]] == ["duplicate-id"], json.dumps(looked)


def test_a_killed_server_restarts_with_its_id_without_a_duplicate_warning(rig: Rig) -> None:
    election = new_name()
    server = rig.server("n1", election=election)
    server.wait_ready()
    instance = server.status()["instance"]
    server.process.signal(signal.SIGKILL)
    server.process.wait(DEADLINE_S)
    server.process.start()
    server.wait_ready()
    assert server.status()["instance"] != instance
    wait_until(
        lambda: rig.sql(
            "SELECT 1 FROM election_contenders WHERE election = $1 AND instance = $2",
            election,
            server.status()["instance"],
        ),
        "its row is the new run's",
    )
    assert "same id" not in server.log


def test_tables_of_an_earlier_version_get_the_new_columns(rig: Rig) -> None:
    async def main() -> list[str]:
        session = await rig.postgres.connect(timeout=DEADLINE_S)
        try:
            await session.execute("CREATE SCHEMA earlier; SET search_path = earlier")
            await session.execute(DDL.replace("INSERT ON leader_epochs", "INSERT ON election_holds"))
            await session.execute("ALTER TABLE election_contenders DROP COLUMN instance, DROP COLUMN joined")
            await session.execute("CREATE TABLE leader_epochs (election text)")
            await ensure_participant_schema(session)
            await ensure_participant_schema(session)
            rows = await session.fetch("SELECT * FROM election_contenders LIMIT 0")
            assert rows == []
            found = await session.fetch(
                "SELECT attname FROM pg_attribute WHERE attrelid = 'election_contenders'::regclass AND attnum > 0 "
                "AND NOT attisdropped"
            )
            return [row[0] for row in found]
        finally:
            session.terminate()

    assert {"instance", "joined"} <= set(asyncio.run(main()))
