"""etcdctl and grpcio work against a ChainFire cluster, and its replies match etcd's."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
from differential import GrpcExecutor, run
from differential_requests import RequestSource
from etcd_server import running_etcd
from stable_leader import STABLE_TIMERS

from plasmacloud.rpc.proto import health_pb2, rpc_pb2
from reference_etcd import each_etcdctl
from support.store import ChainFire
from support.wait import DEADLINE_S, wait_until


@pytest.fixture(scope="module")
def calm_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ChainFire]:
    """Three shared members with a stable leader, because several tests look the leader up or count elections."""
    with ChainFire(tmp_path_factory.mktemp("calm"), members=3, timers=STABLE_TIMERS) as running:
        yield running


@pytest.fixture(params=each_etcdctl())
def etcdctl(request: pytest.FixtureRequest, calm_cluster: ChainFire) -> "Etcdctl":
    """etcdctl, with an emptied store."""
    client = Etcdctl(request.param, calm_cluster.endpoints)
    client("del", "", "--from-key=true")
    return client


class Etcdctl:
    def __init__(self, path: str, endpoints: list[str]) -> None:
        self.path = path
        self.endpoints = endpoints

    def __call__(self, *arguments: str, stdin: str = "", status: int = 0, endpoints: list[str] | None = None) -> str:
        where = ",".join(endpoints or self.endpoints)
        result = subprocess.run(
            [self.path, "--endpoints", where, "--dial-timeout=60s", "--command-timeout=60s", *arguments],
            input=stdin,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            env={**os.environ, "ETCDCTL_API": "3"},
            check=False,
        )
        assert result.returncode == status, f"etcdctl {arguments}: {result.stdout}{result.stderr}"
        return result.stdout + (result.stderr if status else "")

    def json(self, *arguments: str, **more: Any) -> Any:
        return json.loads(self(*arguments, "-w", "json", **more))


def test_etcdctl_puts_gets_and_deletes_keys(etcdctl: Etcdctl, calm_cluster: ChainFire) -> None:
    assert etcdctl("put", "a", "1") == "OK\n"
    assert etcdctl("put", "a", "2", "--prev-kv") == "OK\na\n1\n"
    assert etcdctl("get", "a") == "a\n2\n"
    assert etcdctl("get", "missing") == ""
    for n in range(5):
        etcdctl("put", f"list/{n}", str(n))
    assert etcdctl("get", "list/", "--prefix", "--keys-only", "--limit", "2").split() == ["list/0", "list/1"]
    descending = etcdctl("get", "list/", "--prefix", "--print-value-only", "--order", "DESCEND", "--sort-by", "KEY")
    assert descending.split() == ["4", "3", "2", "1", "0"]
    calm_cluster.wait_serving()  # Any member may answer the serializable read, so all must have caught up.
    assert etcdctl("get", "list/", "--prefix", "--consistency", "s", "--print-value-only").split() == list("01234")
    assert etcdctl.json("get", "list/", "--prefix", "--limit", "1")["count"] == 5
    assert etcdctl("del", "list/", "--prefix") == "5\n"


def test_etcdctl_reads_old_revisions_until_they_are_compacted(etcdctl: Etcdctl) -> None:
    revision = etcdctl.json("put", "a", "old")["header"]["revision"]
    etcdctl("put", "a", "new")
    assert etcdctl("get", "a", "--rev", str(revision)) == "a\nold\n"
    assert f"compacted revision {revision + 1}" in etcdctl("compaction", str(revision + 1))
    refused = etcdctl("get", "a", "--rev", str(revision), status=1)
    assert "etcdserver: mvcc: required revision has been compacted" in refused
    assert etcdctl("get", "a") == "a\nnew\n"


def test_etcdctl_txn_runs_the_branch_that_the_comparison_selects(etcdctl: Etcdctl) -> None:
    etcdctl("put", "owner", "me")
    text = 'value("owner") = "me"\nversion("owner") > "0"\n\nput taken yes\nget owner\n\nput taken no\n\n'
    assert etcdctl("txn", stdin=text).split() == ["SUCCESS", "OK", "owner", "me"]
    assert etcdctl("txn", stdin='mod("owner") = "1"\n\nput x y\n\nget taken\n\n').split() == ["FAILURE", "taken", "yes"]
    assert "duplicate key" in etcdctl("txn", stdin="\nput a 1\nput a 2\n\n\n", status=1)


def test_etcdctl_grants_renews_and_revokes_a_lease(etcdctl: Etcdctl) -> None:
    """``keep-alive`` streams renewals until the lease ends."""
    lease = etcdctl("lease", "grant", "6").split()[1]
    etcdctl("put", "held", "v", "--lease", lease)
    with subprocess.Popen(
        [etcdctl.path, "--endpoints", ",".join(etcdctl.endpoints), "lease", "keep-alive", lease],
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "ETCDCTL_API": "3"},
    ) as keeping:
        try:
            assert keeping.stdout is not None
            for _ in range(2):
                assert keeping.stdout.readline() == f"lease {lease} keepalived with TTL(6)\n"
            assert "attached keys([held])" in etcdctl("lease", "timetolive", lease, "--keys")
            assert lease in etcdctl("lease", "list")
            assert etcdctl("lease", "revoke", lease) == f"lease {lease} revoked\n"
            assert "expired or revoked" in keeping.stdout.read()
            assert keeping.wait(DEADLINE_S) == 0
        finally:
            keeping.kill()
    assert etcdctl("get", "held") == ""
    assert "already expired" in etcdctl("lease", "timetolive", lease)


@contextmanager
def in_background(
    etcdctl: Etcdctl, *arguments: str, endpoints: list[str] | None = None
) -> Iterator["subprocess.Popen[str]"]:
    """Run a long-lived etcdctl command whose output is read line by line."""
    where = ",".join(endpoints or etcdctl.endpoints)
    with subprocess.Popen(
        [etcdctl.path, "--endpoints", where, *arguments],
        stdout=subprocess.PIPE,
        text=True,
        env={**os.environ, "ETCDCTL_API": "3"},
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def lines(process: "subprocess.Popen[str]", count: int) -> list[str]:
    assert process.stdout is not None
    return [process.stdout.readline().rstrip("\n") for _ in range(count)]


def test_etcdctl_watch_prints_past_and_new_events(etcdctl: Etcdctl) -> None:
    revision = etcdctl.json("put", "w/a", "1")["header"]["revision"]
    with in_background(etcdctl, "watch", "w/", "--prefix", "--rev", str(revision), "--prev-kv") as watch:
        assert lines(watch, 3) == ["PUT", "w/a", "1"]
        etcdctl("put", "w/a", "2")
        assert lines(watch, 5) == ["PUT", "w/a", "1", "w/a", "2"]
        etcdctl("del", "w/a")
        assert lines(watch, 5) == ["DELETE", "w/a", "2", "w/a", ""]
    ahead = str(revision + 4)
    with in_background(etcdctl, "watch", "w/b", "--rev", ahead) as watch:
        for value in ("too early", "now"):  # three revisions since, and this is the fourth
            etcdctl("put", "w/b", value)
        assert lines(watch, 3) == ["PUT", "w/b", "now"]


def test_etcdctl_lock_runs_its_command_once_the_lock_is_free(etcdctl: Etcdctl) -> None:
    with in_background(etcdctl, "lock", "l") as holder:
        [key] = lines(holder, 1)
        assert key.startswith("l/")
        with in_background(etcdctl, "lock", "l", "printenv", "ETCD_LOCK_KEY") as waiting:
            wait_until(lambda: etcdctl.json("get", "l/", "--prefix")["count"] == 2, "the second one waits")
            holder.terminate()
            assert lines(waiting, 1)[0].startswith("l/")
            assert waiting.wait(DEADLINE_S) == 0
    assert etcdctl("get", "l/", "--prefix") == ""


def test_etcdctl_elect_passes_leadership_to_the_next_candidate(etcdctl: Etcdctl) -> None:
    with in_background(etcdctl, "elect", "e", "first") as first, in_background(etcdctl, "elect", "e", "-l") as listener:
        key, value = lines(first, 2)
        assert (key[:2], value) == ("e/", "first")
        assert lines(listener, 2) == [key, "first"]
        with in_background(etcdctl, "elect", "e", "second") as second:
            wait_until(lambda: etcdctl.json("get", "e/", "--prefix")["count"] == 2, "both stand")
            first.terminate()
            assert lines(second, 2)[1] == "second"
            assert lines(listener, 2)[1] == "second"


def test_etcdctl_make_mirror_copies_keys_to_and_from_etcd(
    etcdctl: Etcdctl, calm_cluster: ChainFire, tmp_path: Path
) -> None:
    """One etcdctl copies our keys to etcd, another one copies them back under another name."""
    etcdctl("put", "m/before", "1")
    with running_etcd(tmp_path) as etcd:
        there = ["make-mirror", "--prefix", "m/", etcd.address]
        back = ["make-mirror", "--prefix", "m/", "--dest-prefix", "back/", calm_cluster.endpoints[0]]
        with in_background(etcdctl, *there), in_background(etcdctl, *back, endpoints=[etcd.address]):
            wait_until(lambda: etcdctl("get", "back/before", "--print-value-only") == "1\n", "the old key is back")
            etcdctl("put", "m/after", "2")
            wait_until(lambda: etcdctl("get", "back/after", "--print-value-only") == "2\n", "the new key is back")
            etcdctl("del", "m/after")
            wait_until(lambda: etcdctl("get", "back/after") == "", "its deletion, too")


def test_etcdctl_reports_members_status_and_health(etcdctl: Etcdctl, calm_cluster: ChainFire) -> None:
    calm_cluster.wait_serving()
    members = etcdctl.json("member", "list")["members"]
    assert sorted(m["name"] for m in members) == ["n1", "n2", "n3"]
    assert sorted(m["clientURLs"][0].removeprefix("http://") for m in members) == sorted(calm_cluster.endpoints)
    states = etcdctl.json("endpoint", "status")
    assert len({s["Status"]["leader"] for s in states}) == 1
    assert all(s["Status"]["version"].startswith("3.5.") for s in states)
    healths = etcdctl.json("endpoint", "health")
    assert [h["health"] for h in healths] == [True] * 3


def test_etcdctl_move_leader_transfers_leadership(etcdctl: Etcdctl, calm_cluster: ChainFire) -> None:
    states = etcdctl.json("endpoint", "status")
    leader = states[0]["Status"]["leader"]
    at_leader = [s["Endpoint"] for s in states if s["Status"]["header"]["member_id"] == leader]
    target = next(s["Status"]["header"]["member_id"] for s in states if s["Status"]["header"]["member_id"] != leader)
    moved = etcdctl("move-leader", f"{target:x}", endpoints=at_leader)
    assert "Leadership transferred" in moved
    wait_until(lambda: etcdctl.json("endpoint", "status")[0]["Status"]["leader"] == target, "the target leads")
    assert etcdctl("put", "after", "move") == "OK\n"


def test_etcdctl_defrag_alarm_and_compaction_succeed(etcdctl: Etcdctl) -> None:
    """The commands must succeed even if they have nothing to do."""
    assert "Finished defragmenting etcd member" in etcdctl("defrag")
    assert etcdctl("alarm", "list") == ""
    assert etcdctl("alarm", "disarm") == ""
    for n in range(3):
        etcdctl("put", "k", str(n))
    revision = etcdctl.json("get", "k")["header"]["revision"]
    assert f"compacted revision {revision}" in etcdctl("compaction", str(revision), "--physical")
    assert "compacted" in etcdctl("get", "k", f"--rev={revision - 1}", status=1)


def test_grpcio_sees_a_serving_member_and_unimplemented_for_unknown_methods(calm_cluster: ChainFire) -> None:
    with grpc.insecure_channel(calm_cluster.endpoints[0]) as channel:
        check = channel.unary_unary(
            "/grpc.health.v1.Health/Check",
            health_pb2.HealthCheckRequest.SerializeToString,
            health_pb2.HealthCheckResponse.FromString,
        )
        for service in ("", "etcdserverpb.KV"):
            answer = check(health_pb2.HealthCheckRequest(service=service), timeout=DEADLINE_S)
            assert answer.status == health_pb2.HealthCheckResponse.SERVING
        with pytest.raises(grpc.RpcError) as unknown:
            channel.unary_unary("/etcdserverpb.KV/Fly")(b"", timeout=DEADLINE_S)
        assert unknown.value.code() is grpc.StatusCode.UNIMPLEMENTED


def test_concurrent_grpcio_puts_through_all_members_get_distinct_revisions(calm_cluster: ChainFire) -> None:
    channels = [grpc.insecure_channel(endpoint) for endpoint in calm_cluster.endpoints]
    try:
        puts = [
            channel.unary_unary(
                "/etcdserverpb.KV/Put", rpc_pb2.PutRequest.SerializeToString, rpc_pb2.PutResponse.FromString
            )
            for channel in channels
        ]
        revisions = []
        for first in range(0, 600, 60):  # A busy member would shed a larger burst.
            requests = [rpc_pb2.PutRequest(key=b"c%d" % n, value=b"v") for n in range(first, first + 60)]
            calls = [puts[n % 3].future(request, timeout=DEADLINE_S) for n, request in enumerate(requests)]
            revisions += [call.result().header.revision for call in calls]
    finally:
        for channel in channels:
            channel.close()
    assert len(set(revisions)) == 600, "every write has a revision of its own"


@pytest.mark.extended
def test_large_ranges_are_answered_without_causing_an_election(calm_cluster: ChainFire) -> None:
    options = [("grpc.max_receive_message_length", -1)]
    with grpc.insecure_channel(calm_cluster.leader().client, options=options) as channel:
        txn = channel.unary_unary("/etcdserverpb.KV/Txn", rpc_pb2.TxnRequest.SerializeToString)
        for first in range(0, 20_000, 100):  # A member that cannot keep up would refuse 20,000 requests at once.
            puts = [rpc_pb2.PutRequest(key=b"r%05d" % n, value=b"x" * 200) for n in range(first, first + 100)]
            txn(rpc_pb2.TxnRequest(success=[rpc_pb2.RequestOp(request_put=each) for each in puts]), timeout=DEADLINE_S)
        get = channel.unary_unary(
            "/etcdserverpb.KV/Range", rpc_pb2.RangeRequest.SerializeToString, rpc_pb2.RangeResponse.FromString
        )
        elections = sum(node.log.count("became leader") for node in calm_cluster.nodes)
        every = rpc_pb2.RangeRequest(key=b"r", range_end=b"s", sort_order=2, sort_target=4)
        answers = [get.future(every, timeout=DEADLINE_S) for _ in range(10)]
        assert {len(answer.result(timeout=DEADLINE_S).kvs) for answer in answers} == {20_000}
    assert sum(node.log.count("became leader") for node in calm_cluster.nodes) == elections


@pytest.mark.extended
@pytest.mark.parametrize("count", [400, pytest.param(1500, marks=pytest.mark.release("third-party"))])
@pytest.mark.parametrize("through", [pytest.param("leader", marks=pytest.mark.release("third-party")), "follower"])
def test_random_requests_are_answered_as_etcd_answers_them(
    cluster: ChainFire, tmp_path: Path, through: str, count: int
) -> None:
    """This covers the whole path: HTTP/2, forwarding, the log and three members."""
    node = cluster.leader() if through == "leader" else cluster.followers()[0]
    ours = GrpcExecutor(node.client)
    try:
        with running_etcd(tmp_path) as etcd:
            seen = run(ours, etcd, RequestSource(len(through)), count)
    finally:
        ours.close()
    assert sum(seen.values()) == count
    for outcome in ("Put ok", "Range ok", "DeleteRange ok", "Txn ok", "Compact ok"):
        assert seen.get(outcome), f"the run proves nothing about {outcome!r}: {seen}"
    cluster.wait_converged()
