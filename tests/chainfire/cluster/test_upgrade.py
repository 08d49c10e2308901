"""Rolling upgrades of real members from a released version to the current code."""

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from member_certificates import make_pki

from plasmacloud.base.process import free_ports
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client import ClientError, ClusterView, RequestRefused, SyncClient
from plasmacloud.lab.targets.chainfire.previous_release import RELEASE, released_command, why_missing
from support.cli import PLASMA
from support.store import SLOW_TIMERS, ChainFire, Node
from support.wait import DEADLINE_S, wait_until

_WHY = why_missing(None)
CURRENT_PROGRAM = PLASMA

pytestmark = [pytest.mark.extended, pytest.mark.real_starts, pytest.mark.skipif(_WHY is not None, reason=str(_WHY))]


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Return the command that runs the released program."""
    return released_command(None, tmp_path_factory.mktemp("released"))


@contextlib.contextmanager
def old_cluster(directory: Path, released: list[str]) -> Iterator[ChainFire]:
    """Run three members of the released program."""
    cluster = ChainFire(directory, members=3)
    for node in cluster.nodes:
        node.program = released
    with cluster:
        yield cluster


class DiscoveringNode(Node):
    """A member that joins or bootstraps through other members instead of using an initial cluster."""

    how: Sequence[str] = ()

    def argv(self, initial_cluster: str) -> list[str]:
        where = ["--listen-client", self.client, "--listen-peer", self.peer, *SLOW_TIMERS, *self.how]
        return [*self.program, "chainfire", "serve", "--name", self.name, "--data-dir", str(self.data_dir), *where]


def joiner(name: str, asked: Node) -> DiscoveringNode:
    """Return a node that joins the cluster through the member ``asked``."""
    node = DiscoveringNode(name, asked.data_dir.parent, *free_ports(2), ["--log-level", "debug"])
    node.how = ["--join", asked.client]
    return node


def replace(cluster: ChainFire, node: Node, program: list[str], *flags: str) -> None:
    """Stop a member and start it again with another program."""
    assert cluster.terminate(node) == 0
    node.program, node.flags = program, [*SLOW_TIMERS, *flags]
    cluster.start(node)


def view(node: Node) -> ClusterView:
    with SyncClient([node.client], timeout=DEADLINE_S) as client:
        return client.cluster_view(node.client)


def test_the_version_rises_when_the_last_member_is_upgraded(tmp_path: Path, released: list[str]) -> None:
    with old_cluster(tmp_path, released) as cluster, cluster.client() as client:
        for number, node in enumerate(cluster.nodes):
            client.put(f"before/{number}", "kept")
            replace(cluster, node, CURRENT_PROGRAM)
            client.put(f"after/{number}", "kept")
            if number < 2:
                seen = view(node)
                assert seen.cluster_version == 1
                assert {member.program for member in seen.members} >= {RELEASE}
                with (
                    SyncClient([node.client], timeout=DEADLINE_S) as new,
                    pytest.raises(RequestRefused, match="no leases yet"),
                ):
                    new.lease_grant(60)
        wait_until(lambda: {view(n).cluster_version for n in cluster.nodes} == {2}, "all members have version 2")
        lease = client.lease_grant(60).id
        client.put("leased", "value", lease=lease)
        kept = cluster.wait_converged()
        assert {b"before/0", b"before/1", b"before/2", b"after/0", b"after/1", b"after/2", b"leased"} == kept.keys()


def versions(cluster: ChainFire) -> set[int]:
    return {view(node).cluster_version for node in cluster.nodes}


def test_a_downgrade_works_only_until_the_cluster_version_rises(tmp_path: Path, released: list[str]) -> None:
    with old_cluster(tmp_path, released) as cluster, cluster.client() as client:
        n1, n2, n3 = cluster.nodes
        replace(cluster, n1, CURRENT_PROGRAM, "--hold-cluster-version")
        replace(cluster, n2, CURRENT_PROGRAM)
        client.put("written", "by both")
        replace(cluster, n2, released)
        client.put("written", "by the old one again")
        replace(cluster, n2, CURRENT_PROGRAM)
        replace(cluster, n3, CURRENT_PROGRAM)
        wait_until(lambda: all(member.program for member in client.cluster_view().members), "the leader knows of all")
        assert versions(cluster) == {1}, "held by n1"
        replace(cluster, n3, released)
        client.put("written", "when all had been upgraded")
        replace(cluster, n3, CURRENT_PROGRAM)
        replace(cluster, n1, CURRENT_PROGRAM)
        wait_until(lambda: versions(cluster) == {2}, "the version has risen")
        assert cluster.wait_converged()[b"written"][:2] == (b"when all had been upgraded", 3)

        assert cluster.terminate(n3) == 0
        n3.program = released
        process = cluster.launch(n3)
        assert process.wait(DEADLINE_S) != 0
        assert "has format 3, this version reads format 2" in n3.log
        assert "start the version that wrote it" in n3.log
        n3.program = CURRENT_PROGRAM
        cluster.start(n3)
        assert b"written" in cluster.wait_converged()

        late = joiner("n4", n1)
        late.program = released
        cluster.launch(late)
        try:
            late.wait_for_log("too old for this cluster: start it with the version that the other members run")
        finally:
            late.process.kill()


@pytest.mark.release("scenarios")
def test_machines_of_either_release_join_a_cluster_that_is_being_upgraded(tmp_path: Path, released: list[str]) -> None:
    """One joiner receives its snapshot from a leader of the old release, and one from a leader of the current code."""
    with old_cluster(tmp_path, released) as cluster, cluster.client() as client:
        founders = list(cluster.nodes)
        client.put("written", "before")
        new, old = joiner("n4", founders[0]), joiner("n5", founders[0])
        old.program = released
        cluster.nodes.append(new)
        cluster.start(new)
        assert cluster.wait_converged()[b"written"][0] == b"before"
        wait_until(lambda: all(member.role == "voter" for member in client.cluster_view().members), "it votes")
        with SyncClient([new.client], timeout=DEADLINE_S) as asked:
            own = asked.status(new.client).header.member_id

        def takes_over() -> bool:
            client.move_leader(own, endpoint=cluster.leader().client)
            return cluster.leader() is new

        wait_until(takes_over, "the new member leads", tolerate=ClientError)
        cluster.nodes.append(old)
        cluster.start(old)
        client.put("written", "when both were there")
        assert cluster.wait_converged()[b"written"][0] == b"when both were there"
        for node in (*founders, old):
            assert versions(cluster) <= {0, 1}, "0.1.0 reports no cluster version"
            replace(cluster, node, CURRENT_PROGRAM)
        wait_until(lambda: versions(cluster) == {2}, "the version has risen")


def test_an_initial_member_that_first_starts_after_an_upgrade_has_to_join(tmp_path: Path, released: list[str]) -> None:
    """Otherwise it would bootstrap with a different cluster version and interpret the log differently."""
    cluster = ChainFire(tmp_path, members=3)
    n1, n2, late = cluster.nodes
    try:
        for program in (released, CURRENT_PROGRAM):
            for node in (n1, n2):
                node.program = program
                if node.process is not None:
                    assert cluster.terminate(node) == 0
            cluster.start(n1, n2)
        cluster.launch(late)
        late.wait_for_log("an initial member that first starts after an upgrade has to join")
        with SyncClient([n1.client, n2.client], timeout=DEADLINE_S) as client:
            client.put("served", "all the while")
            seen = client.cluster_view()
            assert seen.cluster_version == 1
            assert [member.name for member in seen.members if not member.started] == ["n3"]
    finally:
        cluster.stop()


def test_members_of_mixed_releases_bootstrap_one_cluster(tmp_path: Path, released: list[str]) -> None:
    """The cluster starts with a version that all members support, and raises it after the upgrade."""
    cluster = ChainFire(tmp_path, members=3)
    nodes = [DiscoveringNode(f"n{number}", tmp_path, *free_ports(2), ["--log-level", "debug"]) for number in (1, 2, 3)]
    for node in nodes:
        node.how = ["--bootstrap-expect", "3", "--seeds", nodes[0].client, "--seeds", nodes[1].client]
    nodes[1].program = released
    cluster.nodes[:] = nodes
    with cluster:
        assert versions(cluster) == {0, 1}, "0.1.0 reports no cluster version"
        with cluster.client() as client:
            client.put("founded", "together")
        replace(cluster, nodes[1], CURRENT_PROGRAM)
        wait_until(lambda: versions(cluster) == {2}, "the version has risen")
        assert cluster.wait_converged().keys() == {b"founded"}


@pytest.mark.release("scenarios")
def test_a_rolling_upgrade_works_with_mutual_tls(tmp_path: Path, released: list[str]) -> None:
    pki = make_pki(tmp_path / "pki")
    tls = ClientTls(TlsFiles.of(pki, "client"))
    cluster = ChainFire(tmp_path, members=3, flags=["--tls", str(pki), "--client-auth"], tls=tls)
    try:
        for node in cluster.nodes:
            node.program = released
        cluster.start()
        with SyncClient(cluster.endpoints, tls=tls, timeout=DEADLINE_S) as client:
            for number, node in enumerate(cluster.nodes):
                client.put(f"before/{number}", "kept")
                assert cluster.terminate(node) == 0
                node.program = CURRENT_PROGRAM
                cluster.start(node)
            wait_until(
                lambda: {client.cluster_view(each).cluster_version for each in cluster.endpoints} == {2},
                "the version has risen",
            )
            client.put("leased", "value", lease=client.lease_grant(60).id)
            assert len(cluster.wait_converged()) == 4
    finally:
        cluster.stop()
