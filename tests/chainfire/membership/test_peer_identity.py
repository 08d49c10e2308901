"""Peers are accepted or refused by their recorded store ID and incarnations, which are kept in a file."""

import asyncio
import random
from pathlib import Path
from typing import NamedTuple

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, initialize, invariant, rule

from plasmacloud.base.errors import ExitCode, StorageError
from plasmacloud.chainfire.datadir import StoreIdentity, next_incarnation
from plasmacloud.chainfire.membership.peer_identity import (
    MAX_REMEMBERED,
    DamagedPeerFile,
    Evidence,
    KnownIdentity,
    PeerIdentities,
    PeerRegistry,
    rejection_error,
)
from plasmacloud.rpc.peer.wire import MAX_EARLIER, PeerClaim, PeerRefusal, RefusalCode
from plasmacloud.sim.runtime.disk import SimDisk
from support.wait import DEADLINE_S

CLUSTER = 0xC1
MEMBER = 0xA


def claim(store_id: int, incarnation: int, *earlier: int, member_id: int = MEMBER) -> PeerClaim:
    return PeerClaim(member_id, store_id, incarnation, earlier)


def identities_with(*claims: PeerClaim) -> PeerIdentities:
    memory = PeerIdentities()
    for each in claims:
        assert memory.judge(each) is None
        memory.note(each)
    return memory


def code(refusal: PeerRefusal | None) -> RefusalCode | None:
    return None if refusal is None else refusal.code


# Examples


def test_an_unknown_member_is_accepted() -> None:
    assert PeerIdentities().judge(claim(7, 100, 90)) is None


def test_later_incarnations_are_accepted_even_if_one_was_missed() -> None:
    memory = identities_with(claim(7, 100))
    assert memory.judge(claim(7, 200, 100)) is None
    assert memory.judge(claim(7, 300, 200, 100)) is None


def test_the_same_incarnation_may_reconnect() -> None:
    memory = identities_with(claim(7, 100), claim(7, 200, 100))
    assert memory.judge(claim(7, 200, 100)) is None
    assert not memory.note(claim(7, 200, 100))


def test_a_different_store_id_is_refused_as_a_replaced_directory() -> None:
    refusal = identities_with(claim(7, 100)).judge(claim(8, 200))
    assert code(refusal) is RefusalCode.AMNESIA
    assert refusal is not None
    assert "was replaced" in refusal.reason


def test_a_claim_that_omits_a_known_incarnation_is_refused_as_an_old_copy() -> None:
    memory = identities_with(claim(7, 100), claim(7, 200, 100))
    refusal = memory.judge(claim(7, 300, 100))
    assert code(refusal) is RefusalCode.AMNESIA
    assert refusal is not None
    assert "old copy" in refusal.reason
    assert memory.known(MEMBER) == KnownIdentity(7, 200), "a refused claim must not be recorded"


def test_a_restored_copy_does_not_pass_by_being_started_twice() -> None:
    memory = identities_with(claim(7, 100), claim(7, 200, 100))
    assert code(memory.judge(claim(7, 300, 100))) is RefusalCode.AMNESIA
    assert code(memory.judge(claim(7, 400, 300, 100))) is RefusalCode.AMNESIA


def test_a_peer_that_missed_the_whole_incarnation_history_refuses_no_member() -> None:
    memory = identities_with(claim(7, 100))
    lives = range(1000 + MAX_EARLIER, 1000, -1)
    assert memory.judge(claim(7, 9000, *lives)) is None
    assert code(memory.judge(claim(7, 9000, *lives[1:]))) is RefusalCode.AMNESIA
    recent = identities_with(claim(7, 1005))
    assert recent.judge(claim(7, 9000, *lives)) is None
    assert code(recent.judge(claim(7, 9000, *(life for life in lives if life != 1005), 99))) is RefusalCode.AMNESIA


def test_a_late_handshake_of_an_earlier_incarnation_is_refused() -> None:
    memory = identities_with(claim(7, 100), claim(7, 200, 100))
    assert code(memory.judge(claim(7, 100))) is RefusalCode.AMNESIA


def test_an_incarnation_older_than_its_own_history_is_refused() -> None:
    assert code(PeerIdentities().judge(claim(7, 100, 100))) is RefusalCode.SENDER


def test_the_same_machine_under_a_new_member_id_is_a_new_member() -> None:
    memory = identities_with(claim(7, 100))
    assert memory.judge(claim(8, 200, member_id=0xB)) is None


def test_the_replicated_state_replaces_a_lost_identity_file() -> None:
    known = Evidence(KnownIdentity(7, 200))
    assert code(PeerIdentities().judge(claim(8, 300), known)) is RefusalCode.AMNESIA
    assert code(PeerIdentities().judge(claim(7, 300, 100), known)) is RefusalCode.AMNESIA
    assert PeerIdentities().judge(claim(7, 300, 200, 100), known) is None
    assert PeerIdentities().judge(claim(7, 200, 100), known) is None


def test_a_recorded_incarnation_without_a_store_id_causes_no_refusal() -> None:
    """This happens after a backup is restored into new directories, because its sessions belong to the old ones."""
    assert PeerIdentities().judge(claim(7, 300), Evidence(KnownIdentity(0, 200))) is None


def test_a_departed_member_is_refused_as_removed() -> None:
    assert code(PeerIdentities().judge(claim(7, 100), Evidence(departed=True))) is RefusalCode.REMOVED


def test_the_remembered_identities_are_bounded() -> None:
    memory = identities_with(*(claim(7, 100, member_id=n + 1) for n in range(MAX_REMEMBERED)))
    stranger = claim(7, 100, member_id=MAX_REMEMBERED + 1)
    assert memory.judge(stranger) is None
    assert not memory.note(stranger)
    assert len(memory) == MAX_REMEMBERED
    assert memory.note(claim(7, 200, 100, member_id=1)), "a known member must still be updated"


@pytest.mark.parametrize("reason", [RefusalCode.AMNESIA, RefusalCode.REMOVED])
def test_the_rejection_error_names_the_peer_the_reason_and_the_remedy(reason: RefusalCode) -> None:
    error = rejection_error("n2", MEMBER, PeerRefusal(reason, "because"))
    assert error.exit_code == ExitCode.CONFIG
    assert "n2" in str(error)
    assert "because" in str(error)
    assert error.hint is not None
    assert "--join" in error.hint
    assert ("member remove a`" in error.hint) == (reason is RefusalCode.AMNESIA)


# Random histories


class Started(NamedTuple):
    """An incarnation, with all the incarnations that its disk recorded when it started."""

    life: StoreIdentity
    descent: frozenset[StoreIdentity]

    @property
    def claim(self) -> PeerClaim:
        return PeerClaim(MEMBER, *self.life)


class Disk(NamedTuple):
    """A member's disk: its last incarnation, and whether it has a log."""

    last: Started | None = None
    has_log: bool = False
    withdrawn: bool = False


class Peer:
    """A peer's identity records, and for the oracle the incarnations that it has accepted."""

    def __init__(self) -> None:
        self.memory = PeerIdentities()
        self.met: set[StoreIdentity] = set()


class Histories(RuleBasedStateMachine):
    """Starts, copies, rolls back and wipes one member's disk. Its handshakes arrive in any order, late or twice.

    The oracle says that a peer refuses an incarnation exactly if its history lacks an incarnation that the peer has met
    or that the replicated state records. A healthy member is therefore never refused, and a member that lost an
    incarnation is refused by every peer that met that incarnation.
    """

    lives = Bundle("lives")
    copies = Bundle("copies")

    @initialize()
    def begin(self) -> None:
        self.disk = Disk()
        self.began: dict[StoreIdentity, Started] = {}
        self.peers = [Peer() for _ in range(3)]
        self.published = KnownIdentity()
        self.in_log: set[StoreIdentity] = set()
        self.readings: set[int] = set()

    @rule(target=lives, clock=st.integers(1, 10_000), speaks=st.booleans())
    def start(self, clock: int, speaks: bool) -> Started:
        """Start at an arbitrary but unique clock time. A first incarnation that crashes immediately leaves no log."""
        reading = clock * 10**9
        while reading in self.readings:
            reading += 1
        self.readings.add(reading)
        last = self.disk.last
        has_log, withdrawn = self.disk.has_log, self.disk.withdrawn
        life = next_incarnation(last.life if last else None, has_log=has_log, withdrawn=withdrawn, now_ns=reading)
        past = last.descent if last is not None and has_log else frozenset()
        if last is not None and withdrawn:
            past -= {last.life}
        started = Started(life, past | {life})
        self.disk = Disk(started, self.disk.has_log or speaks)
        if speaks:
            self.began[life] = started
        return started

    @rule(target=copies)
    def copy(self) -> Disk:
        return self.disk

    @rule(copy=copies)
    def set_back(self, copy: Disk) -> None:
        self.disk = copy

    @rule()
    def empty(self) -> None:
        self.disk = Disk()

    @rule()
    def lose_the_log(self) -> None:
        self.disk = Disk(self.disk.last, has_log=False)

    @rule(started=lives, which=st.integers(0, 2), up_to_date=st.booleans())
    def meet(self, started: Started, which: int, up_to_date: bool) -> None:
        if started.life not in self.began:
            return  # The incarnation crashed before its first handshake.
        peer = self.peers[which]
        evidence = Evidence(self.published) if up_to_date else Evidence()
        witnessed = peer.met | (self.in_log if up_to_date else set())
        refusal = peer.memory.judge(started.claim, evidence)
        assert (refusal is not None) == (not witnessed <= started.descent)
        if refusal is None:
            peer.memory.note(started.claim)
            peer.met.add(started.life)
        elif self.disk.last == started:
            self.disk = self.disk._replace(withdrawn=True)

    @rule(started=lives)
    def publish(self, started: Started) -> None:
        """Record an incarnation in the replicated state, unless that state contradicts it."""
        if started.life in self.began and self.in_log <= started.descent:
            self.in_log.add(started.life)
            self.published = KnownIdentity(started.life.store_id, max(life.incarnation for life in self.in_log))

    @rule(which=st.integers(0, 2))
    def restart_peer(self, which: int) -> None:
        memory = self.peers[which].memory
        self.peers[which].memory = PeerIdentities.decode(memory.encode(CLUSTER), CLUSTER)

    @rule(which=st.integers(0, 2))
    def lose_peers_memory(self, which: int) -> None:
        self.peers[which] = Peer()

    @invariant()
    def newest_is_remembered(self) -> None:
        for peer in getattr(self, "peers", []):
            newest = max((life.incarnation for life in peer.met), default=0)
            assert peer.memory.known(MEMBER).incarnation == newest


Histories.TestCase.settings = settings(max_examples=250, stateful_step_count=40, deadline=None)
TestHistories = Histories.TestCase


# The file


def test_identities_round_trip_through_their_encoding() -> None:
    memory = identities_with(claim(2**64 - 1, 2**63, 5), claim(7, 100, member_id=2**64 - 1))
    again = PeerIdentities.decode(memory.encode(CLUSTER), CLUSTER)
    assert again.known(MEMBER) == KnownIdentity(2**64 - 1, 2**63)
    assert again.known(2**64 - 1) == KnownIdentity(7, 100)


def test_identities_recorded_for_another_cluster_are_ignored() -> None:
    """A recovered cluster has a new ID, and its members may start with empty directories."""
    assert len(PeerIdentities.decode(identities_with(claim(7, 100)).encode(CLUSTER), CLUSTER + 1)) == 0


def test_any_flipped_bit_is_noticed_or_harmless() -> None:
    memory = identities_with(claim(7, 100), claim(8, 200, 100, member_id=0xB))
    data = memory.encode(CLUSTER)
    for at in range(len(data)):
        for bit in (0, 3, 6):
            damaged = data[:at] + bytes([data[at] ^ 1 << bit]) + data[at + 1 :]
            try:
                read = PeerIdentities.decode(damaged, CLUSTER)
            except DamagedPeerFile:
                continue
            assert [read.known(m) for m in (MEMBER, 0xB)] == [memory.known(m) for m in (MEMBER, 0xB)]


@pytest.mark.parametrize("content", [b"", b"{}", b"\x00\xff", b"[1]"])
def test_a_malformed_identity_file_counts_as_damaged(content: bytes) -> None:
    with pytest.raises(DamagedPeerFile):
        PeerIdentities.decode(content, CLUSTER)


def open_register(path: Path, fatal: list[Exception]) -> PeerRegistry:
    return PeerRegistry.open(path, CLUSTER, evidence=lambda _: Evidence(), on_fatal=fatal.append)


async def admitted(register: PeerRegistry, *claims: PeerClaim) -> None:
    waits = []
    for each in claims:
        verdict = register.judge(each)
        assert not isinstance(verdict, PeerRefusal)
        if verdict is not None:
            waits.append(verdict)
    for wait in waits:
        await asyncio.wait_for(asyncio.shield(wait), DEADLINE_S)


def test_a_peer_is_admitted_only_after_its_identity_is_durable(tmp_path: Path) -> None:
    async def main() -> None:
        path = tmp_path / "peers.json"
        register = open_register(path, [])
        first = register.judge(claim(7, 100))
        assert isinstance(first, asyncio.Future)
        again = register.judge(claim(7, 100))
        assert isinstance(again, asyncio.Future), "its file is still being written"
        late = register.judge(claim(7, 100, member_id=0xB))
        assert isinstance(late, asyncio.Future)
        await asyncio.wait_for(first, DEADLINE_S)
        assert open_register(path, []).memory.known(MEMBER) == KnownIdentity(7, 100)
        await asyncio.wait_for(again, DEADLINE_S)
        await asyncio.wait_for(late, DEADLINE_S)
        assert open_register(path, []).memory.known(0xB) == KnownIdentity(7, 100)
        assert register.judge(claim(7, 100)) is None, "nothing is written twice"

    asyncio.run(main())


def test_a_refused_incarnation_is_not_recorded(tmp_path: Path) -> None:
    async def main() -> None:
        register = open_register(tmp_path / "peers.json", [])
        await admitted(register, claim(7, 100), claim(7, 200, 100))
        assert isinstance(register.judge(claim(9, 300)), PeerRefusal)
        assert open_register(tmp_path / "peers.json", []).memory.known(MEMBER) == KnownIdentity(7, 200)

    asyncio.run(main())


@pytest.mark.parametrize("content", [None, b"", b'{"checksum": "x"}'])
def test_a_lost_or_damaged_identity_file_counts_as_empty(tmp_path: Path, content: bytes | None) -> None:
    async def main() -> None:
        path = tmp_path / "peers.json"
        if content is not None:
            path.write_bytes(content)
        register = open_register(path, [])
        assert len(register.memory) == 0
        await admitted(register, claim(7, 100, 90))
        assert open_register(path, []).memory.known(MEMBER) == KnownIdentity(7, 100)

    asyncio.run(main())


def test_a_failed_write_of_the_identity_file_stops_the_member(tmp_path: Path) -> None:
    async def main() -> None:
        fatal: list[Exception] = []
        register = open_register(tmp_path / "gone" / "peers.json", fatal)
        waits = [register.judge(claim(7, 100)), register.judge(claim(7, 100, member_id=0xB))]
        for wait in waits:
            assert isinstance(wait, asyncio.Future)
            with pytest.raises(StorageError, match=r"peers\.json"):
                await asyncio.wait_for(wait, DEADLINE_S)
        assert [type(error) for error in fatal] == [StorageError]
        for late in (claim(7, 100), claim(7, 100, member_id=0xC)):  # These arrive during the shutdown.
            verdict = register.judge(late)
            assert isinstance(verdict, asyncio.Future)
            with pytest.raises(StorageError, match=r"peers\.json"):
                await asyncio.wait_for(verdict, DEADLINE_S)
        assert len(fatal) == 1

    asyncio.run(main())


def test_identities_read_at_startup_survive_a_power_loss() -> None:
    """The previous process was killed between renaming the file and syncing its directory."""
    disk, path = SimDisk(random.Random(1)), Path("/data/peers.json")
    disk.make_directory(path.parent)
    file = disk.create(path)
    file.pwritev([identities_with(claim(7, 100)).encode(CLUSTER)], 0)
    file.fsync()
    assert disk.durable_bytes(path) is None
    register = PeerRegistry.open(path, CLUSTER, evidence=lambda _: Evidence(), on_fatal=lambda _: None, disk=disk)
    assert register.memory.known(MEMBER) == KnownIdentity(7, 100)
    assert disk.durable_bytes(path) is not None
