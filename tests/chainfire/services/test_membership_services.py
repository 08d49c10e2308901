"""The membership RPCs, compared with etcd and called through etcdctl and our client."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from etcd_server import running_etcd
from membership_server import LAGS, NEVER_CAME, MembershipServer, running_membership_server

from plasmacloud.chainfire.services.validate import RpcRefusal, validate_peer_urls
from plasmacloud.chainfire.state.cluster_state import MAX_LEARNERS, NOT_ENOUGH_STARTED
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.client import NO_RETRY, RequestRefused, SyncClient, Unavailable
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.status import StatusCode
from reference_etcd import each_etcdctl
from support.wait import DEADLINE_S

ETCD_DEADLINE_S = 10.0
THREE = "n1=127.0.0.1:2380,n2=127.0.0.1:2381,n3=127.0.0.1:2382"


@pytest.fixture
def host() -> Iterator[MembershipServer]:
    with running_membership_server() as running:
        yield running


@pytest.fixture
def three_members() -> Iterator[MembershipServer]:
    with running_membership_server(THREE) as running:
        yield running


# -- against a real etcd -------------------------------------------------------------------------------------------


class Api:
    """``etcdserverpb`` of one server, through grpcio."""

    def __init__(self, address: str, *, deadline_s: float = DEADLINE_S, attempts: int = 1) -> None:
        self.channel = grpc.insecure_channel(address)
        self._deadline_s = deadline_s
        self._attempts = attempts

    def __call__(self, method: str, **fields: Any) -> Any:
        """The reply, or (code, message)."""
        name = method.rpartition("/")[2]
        request, response = getattr(rpc_pb2, f"{name}Request"), getattr(rpc_pb2, f"{name}Response")
        call = self.channel.unary_unary(f"/etcdserverpb.{method}")
        for left in reversed(range(self._attempts)):
            try:
                return response.FromString(call(request(**fields).SerializeToString(), timeout=self._deadline_s))
            except grpc.RpcError as error:
                if left and error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                    continue
                return error.code().name, error.details()
        raise AssertionError("at least one attempt is made")


def _etcd_api() -> Api:
    """etcd drops a change of membership that follows too closely on the one before; such a call is never answered."""
    return Api("unused.invalid:1", deadline_s=ETCD_DEADLINE_S, attempts=3)


class Both:
    """The same request to etcd and to us; ids are given as names and may differ."""

    def __init__(self, ours: Api, etcds: Api) -> None:
        self.apis = (ours, etcds)
        self.blind_to_learners = False
        self.ids: dict[str, tuple[int, int]] = {"nobody": (77, 77), "zero": (0, 0)}
        for name, api in zip(("we", "etcd"), self.apis, strict=True):
            (member,) = api("Cluster/MemberList").members
            assert member.name, name
        founders = [api("Cluster/MemberList").members[0] for api in self.apis]
        self.ids["founder"] = (founders[0].ID, founders[1].ID)
        self.founder_urls = [list(founder.peerURLs) for founder in founders]

    def __call__(self, method: str, who: str = "", new: str = "", **fields: Any) -> Any:
        """What both answer, with ids and addresses of the founder taken out."""
        answers = []
        for at, api in enumerate(self.apis):
            mine = {key: self.founder_urls[at] if value == "founder's" else value for key, value in fields.items()}
            if who:
                mine["ID"] = self.ids[who][at]
            answers.append(api(method, **mine))
        if new:
            self.ids[new] = (answers[0].member.ID, answers[1].member.ID)
        ours, theirs = (self.plain(at, answer) for at, answer in enumerate(answers))
        assert ours == theirs, f"{method} {who} {fields}"
        return ours

    def plain(self, at: int, answer: Any) -> Any:
        """What is comparable of an answer."""
        if isinstance(answer, tuple):
            return answer
        names = {ids[at]: name for name, ids in self.ids.items()}
        header = answer.header
        assert header.cluster_id
        assert header.member_id
        assert header.raft_term
        assert not header.revision, "etcd's answers about members carry no revision"
        members = [self.member(at, names, member) for member in getattr(answer, "members", ())]
        one = [self.member(at, names, answer.member)] if hasattr(answer, "member") else []
        return sorted(members), one

    def member(self, at: int, names: dict[int, str], member: Any) -> tuple[Any, ...]:
        name = names[member.ID]
        urls = ["founder's"] if list(member.peerURLs) == self.founder_urls[at] else list(member.peerURLs)
        learner = member.isLearner and not self.blind_to_learners
        return name, urls, learner, bool(member.name), bool(member.clientURLs)


def test_membership_replies_match_etcd(host: MembershipServer, tmp_path: Path) -> None:
    with running_etcd(tmp_path) as etcd:
        etcds = _etcd_api()
        etcds.channel = etcd._channel
        both = Both(Api(host.endpoint), etcds)
        add, remove, update, promote = (f"Cluster/Member{what}" for what in ("Add", "Remove", "Update", "Promote"))
        both("Cluster/MemberList")
        both("Cluster/MemberList", linearizable=True)
        for urls in ([], [""], ["foo"], ["http://a"], ["http://1.2.3.4:9/x"], ["http://1.2.3.4:9/"], ["1.2.3.4:80"]):
            assert both(add, peerURLs=urls, isLearner=True)[0] == "INVALID_ARGUMENT"
        for urls in (["ftp://1.2.3.4:9"], ["http://1.2.3.4:abc"], ["http://::1:80"], ["http://127.0.0.1:1", "b:2"]):
            assert both(add, peerURLs=urls, isLearner=True)[0] == "INVALID_ARGUMENT"
        assert both(add, peerURLs="founder's", isLearner=True) == (
            "FAILED_PRECONDITION",
            "etcdserver: Peer URLs already exists",
        )
        assert both(remove, who="zero")[0] == "NOT_FOUND"
        assert both(remove, who="founder")[1].endswith("not enough started members")
        both(add, new="learner", peerURLs=["http://127.0.0.1:2", " http://127.0.0.1:1 "], isLearner=True)
        host.seen[both.ids["learner"][0]] = NEVER_CAME
        both("Cluster/MemberList", linearizable=True)
        assert (
            both(add, peerURLs=["http://127.0.0.1:3", "http://127.0.0.1:1"], isLearner=True)[0] == "FAILED_PRECONDITION"
        )
        assert both(promote, who="nobody")[0] == "NOT_FOUND"
        assert both(promote, who="founder")[0] == "FAILED_PRECONDITION"
        assert "in sync with leader" in both(promote, who="learner")[1]
        assert both(update, who="nobody", peerURLs=["http://127.0.0.1:4"])[0] == "NOT_FOUND"
        assert both(update, who="nobody", peerURLs=[])[0] == "NOT_FOUND"
        assert both(update, who="learner", peerURLs="founder's")[0] == "FAILED_PRECONDITION"
        # From here on etcd lists the learner as a voter, which it is not: a defect of its own that we do not share.
        both.blind_to_learners = True
        both(update, who="learner", peerURLs=["http://127.0.0.1:1"])
        both(update, who="learner", peerURLs=["http://127.0.0.1:4", "http://127.0.0.1:9"])
        assert host.cluster.conf.learners == {both.ids["learner"][0]}
        both(remove, who="learner")
        for method in (remove, promote, update):
            fields = {"peerURLs": ["http://127.0.0.1:4"]} if method == update else {}
            assert both(method, who="learner", **fields)[0] == "NOT_FOUND"
        both.blind_to_learners = False
        both(add, new="again", peerURLs=["http://127.0.0.1:4"], isLearner=True)


def test_hashkv_errors_match_etcd(host: MembershipServer, tmp_path: Path) -> None:
    with running_etcd(tmp_path) as etcd:
        ours, etcds = Api(host.endpoint), _etcd_api()
        etcds.channel = etcd._channel
        for api in (ours, etcds):
            for n in range(5):
                api("KV/Put", key=b"a", value=b"%d" % n)
        for compacted in (0, 4):
            if compacted:
                for api in (ours, etcds):
                    api_compact(api, compacted)
            for revision in range(9):
                answers = [api("Maintenance/HashKV", revision=revision) for api in (ours, etcds)]
                plain = [a if isinstance(a, tuple) else (a.compact_revision, a.header.revision) for a in answers]
                if compacted and revision == compacted and not isinstance(answers[1], tuple):
                    # Newer releases of etcd kept the hash from before the compaction. ChainFire keeps none.
                    assert plain[1] == (-1, 6)
                    plain[1] = ("OUT_OF_RANGE", "etcdserver: mvcc: required revision has been compacted")
                assert plain[0] == plain[1], f"revision {revision}, compacted {compacted}"


def api_compact(api: Api, revision: int) -> None:
    request = rpc_pb2.CompactionRequest(revision=revision, physical=True)
    api.channel.unary_unary("/etcdserverpb.KV/Compact")(request.SerializeToString(), timeout=DEADLINE_S)


# Differences from etcd


def test_new_voters_start_as_learners_and_do_not_block_further_additions(three_members: MembershipServer) -> None:
    with SyncClient([three_members.endpoint], timeout=DEADLINE_S) as client:
        for n in range(5):
            added = client.member_add([f"http://127.0.0.1:{3000 + n}"])
            assert added.member.is_learner
            three_members.seen[added.member.id] = NEVER_CAME
        assert len(three_members.cluster.conf.learners) == 5
        assert len(three_members.cluster.conf.voters) == 3
        view = client.cluster_view()
    assert view.from_leader
    assert [m.promote for m in view.members if m.role == "learner"] == [True] * 5
    assert {m.state for m in view.members} == {"leader", "replicate", "probe"}


def test_learners_beyond_the_limit_are_refused(host: MembershipServer) -> None:
    with SyncClient([host.endpoint], timeout=DEADLINE_S) as client:
        for n in range(MAX_LEARNERS):
            client.member_add([f"http://127.0.0.1:{3000 + n}"], learner=True)
        with pytest.raises(RequestRefused, match="too many learner members in cluster"):
            client.member_add(["http://127.0.0.1:4000"], learner=True)


def test_a_learner_is_promoted_when_it_is_in_sync(three_members: MembershipServer) -> None:
    with SyncClient([three_members.endpoint], timeout=DEADLINE_S) as client:
        learner = client.member_add(["http://127.0.0.1:3000"], learner=True).member
        three_members.seen[learner.id] = LAGS
        with pytest.raises(RequestRefused, match="in sync with leader") as refused:
            client.member_promote(learner.id)
        assert refused.value.code is StatusCode.FAILED_PRECONDITION
        three_members.seen[learner.id] = {}
        after = client.member_promote(learner.id)
        assert not any(member.is_learner for member in after.members)


def test_a_change_that_would_cost_the_quorum_is_refused(three_members: MembershipServer) -> None:
    names = {member.name: member.id for member in three_members.cluster.members}
    three_members.seen[names["n3"]] = {"last_contact_ticks": 100_000}
    with SyncClient([three_members.endpoint], timeout=DEADLINE_S, retry=NO_RETRY) as client:
        with pytest.raises(Unavailable, match="unhealthy cluster"):
            client.member_remove(names["n2"])
        client.member_remove(names["n3"])
        assert len(three_members.cluster.conf.voters) == 2


def test_removing_the_last_voter_raises_request_refused(host: MembershipServer) -> None:
    with SyncClient([host.endpoint], timeout=DEADLINE_S) as client, pytest.raises(RequestRefused) as refused:
        client.member_remove(host.member_id)
    assert (refused.value.code, refused.value.reason) == (NOT_ENOUGH_STARTED.code, NOT_ENOUGH_STARTED.message)


def test_the_admin_api_adds_a_named_member_that_replaces_another(three_members: MembershipServer) -> None:
    names = {member.name: member.id for member in three_members.cluster.members}
    with SyncClient([three_members.endpoint], timeout=DEADLINE_S) as client:
        new = client.add_member(["http://127.0.0.1:3000"], name="n4", replaces=names["n3"])
        assert (new.name, new.role, new.promote, new.replaces) == ("n4", "learner", True, names["n3"])
        with pytest.raises(RequestRefused, match="is already named n4"):
            client.add_member(["http://127.0.0.1:3001"], name="n4")
        with pytest.raises(RequestRefused, match="given member URLs are invalid"):
            client.add_member(["127.0.0.1:3001"], name="n5")
        client.member_promote(new.id)
    assert three_members.cluster.conf.voters == {names["n1"], names["n2"], new.id}
    assert three_members.submitted[-1] == CommandKind.LEAVE_JOINT


def test_a_follower_reports_its_own_view(three_members: MembershipServer) -> None:
    three_members.leads = False
    with SyncClient([three_members.endpoint], timeout=DEADLINE_S) as client:
        view = client.cluster_view()
    assert not view.from_leader
    assert len(view.members) == 3
    assert {member.state for member in view.members} == {""}


def test_equal_stores_have_equal_hashes() -> None:
    with (
        running_membership_server() as one,
        running_membership_server() as other,
        SyncClient([one.endpoint], timeout=DEADLINE_S) as first,
        SyncClient([other.endpoint], timeout=DEADLINE_S) as second,
    ):
        for n in range(700):  # more than a slice
            for client in (first, second):
                client.put(f"k{n}", str(n))
        hashes = [first.hash_kv(one.endpoint), second.hash_kv(other.endpoint)]
        assert hashes[0].hash == hashes[1].hash
        assert hashes[0].header.revision == 701
        second.put("k3", "3")
        assert second.hash_kv(other.endpoint).hash != hashes[0].hash
        assert second.hash_kv(other.endpoint, revision=701).hash == hashes[0].hash


@pytest.mark.parametrize(
    "url", ["ftp://h:1", "unix://h:1", "http://u@h:1", "http://h:0", "http://h:99999", "tcp://h:1"]
)
def test_unusable_peer_urls_are_refused(url: str) -> None:
    """etcd accepts some of these URLs, but ChainFire members could not connect to them."""
    with pytest.raises(RpcRefusal, match="given member URLs are invalid"):
        validate_peer_urls([url])


def test_peer_urls_are_normalized_and_deduplicated() -> None:
    assert [
        str(peer) for peer in validate_peer_urls(["HTTP://h:1", "http://h:1", "https://h:1", " https://[::1]:2 "])
    ] == [
        "h:1",
        "[::1]:2",
    ]


# -- etcdctl -------------------------------------------------------------------------------------------------------


class Etcdctl:
    def __init__(self, path: str, endpoint: str) -> None:
        self.path, self.endpoint = path, endpoint

    def __call__(self, *arguments: str, status: int = 0) -> str:
        result = subprocess.run(
            [self.path, "--endpoints", self.endpoint, *arguments],
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            env={**os.environ, "ETCDCTL_API": "3"},
            check=False,
        )
        assert result.returncode == status, f"etcdctl {arguments}: {result.stdout}{result.stderr}"
        return result.stdout + (result.stderr if status else "")


@pytest.fixture(params=each_etcdctl())
def etcdctl(request: pytest.FixtureRequest, three_members: MembershipServer) -> Etcdctl:
    return Etcdctl(request.param, three_members.endpoint)


def test_etcdctl_adds_promotes_and_updates_a_member(etcdctl: Etcdctl, three_members: MembershipServer) -> None:
    added = etcdctl("member", "add", "n4", "--peer-urls=http://127.0.0.1:3000", "--learner")
    assert 'ETCD_INITIAL_CLUSTER_STATE="existing"' in added
    assert "n4=http://127.0.0.1:3000" in added
    new = f"{next(iter(three_members.cluster.conf.learners)):x}"
    members = json.loads(etcdctl("member", "list", "-w", "json"))["members"]
    assert [f"{m['ID']:x}" for m in members if m.get("isLearner")] == [new]
    three_members.seen[int(new, 16)] = LAGS
    assert "in sync with leader" in etcdctl("member", "promote", new, status=1)
    three_members.seen.clear()
    assert f"Member {new:>16} promoted" in etcdctl("member", "promote", new)
    assert f"Member {new:>16} updated" in etcdctl("member", "update", new, "--peer-urls=http://127.0.0.1:3001")
    assert "127.0.0.1:3001" in etcdctl("member", "list")
    assert f"Member {new:>16} removed" in etcdctl("member", "remove", new)
    assert "member not found" in etcdctl("member", "remove", new, status=1)
    assert "Member" in etcdctl("member", "add", "n5", "--peer-urls=http://127.0.0.1:3005")
    assert "Peer URLs already exists" in etcdctl("member", "add", "n6", "--peer-urls=http://127.0.0.1:3005", status=1)


def test_etcdctl_reports_endpoint_health_status_and_hash(etcdctl: Etcdctl) -> None:
    etcdctl("put", "a", "1")
    (health,) = json.loads(etcdctl("endpoint", "health", "-w", "json"))
    assert health["health"] is True
    (status,) = json.loads(etcdctl("endpoint", "status", "-w", "json"))
    assert status["Status"]["version"].startswith("3.5.")
    (hashed,) = json.loads(etcdctl("endpoint", "hashkv", "-w", "json"))
    assert hashed["HashKV"]["hash"] > 0
    assert "future revision" in etcdctl("endpoint", "hashkv", "--rev", "99", status=1)
