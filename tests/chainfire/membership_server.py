"""The membership services on a real state machine, with one leader, simulated followers and no consensus.

The test sets the followers' progress in `MembershipServer.seen`. The protocol, the checks, the commands and the
replicated state are real.
"""

import asyncio
import tempfile
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
from dict_store import DictStore

from plasmacloud.chainfire.membership.policy import JoinProgress, MembershipPolicy
from plasmacloud.chainfire.membership.view import MembershipView, admit, build_view
from plasmacloud.chainfire.services.cluster import ClusterService, Waiter
from plasmacloud.chainfire.services.kv import KvService, MaintenanceService
from plasmacloud.chainfire.services.linearizable import LinearizableRead
from plasmacloud.chainfire.state.cluster_state import ClusterState
from plasmacloud.chainfire.state.commands import encode_batch
from plasmacloud.chainfire.state.member_commands import MEMBERSHIP_KINDS, CommandKind
from plasmacloud.chainfire.state.members import Publication, found_cluster
from plasmacloud.chainfire.state.state_machine import StateMachine
from plasmacloud.raft.state import ProgressStatus, StateRole, Status
from plasmacloud.rpc.server.server import Server
from plasmacloud.rpc.server.service import ServiceTable
from plasmacloud.rpc.status import RpcError, StatusCode
from support.wait import DEADLINE_S

TERM = 2


async def _no_snapshot(path: Path) -> None:
    raise RpcError(StatusCode.UNIMPLEMENTED, f"no snapshot for {path.name} here")


class MembershipServer:
    """A replica that commits alone. ``seen`` overrides a member's Raft progress, which is in sync by default."""

    def __init__(self, founders: str = "n1=127.0.0.1:2380") -> None:
        identity = found_cluster(founders, "t")
        self.member_id = identity.member("n1").id
        self.machine = StateMachine.restore(
            DictStore(),
            cluster_id=identity.cluster_id,
            member_id=self.member_id,
            founding=ClusterState.founded(identity),
        )
        self.machine.skip(1, TERM)
        self.leads = True
        self.compacts = True  # Compact immediately, unlike a real member.
        self.seen: dict[int, dict[str, Any]] = {}
        self.policy = MembershipPolicy()
        self.submitted: list[int] = []
        self.endpoint = ""
        self.requests = SimpleNamespace(sheds_command=lambda: False, sheds_read=lambda: False)
        self.space = SimpleNamespace(refuses=lambda *_: False, members=list, quota=SimpleNamespace(limit_bytes=0))
        self.state_check: Any = SimpleNamespace(members=list, is_corrupt=False)
        self._seq = 0

    def publish(self) -> None:
        """Mark all initial members as started."""
        for member in self.cluster.members:
            urls = (f"http://{self.endpoint}",) if member.id == self.member_id else (f"http://{member.name}.example:1",)
            self.cluster.publish(Publication(member.id, urls, member.name))

    # The replica interface that the services use

    @property
    def cluster(self) -> ClusterState:
        return self.machine.cluster

    @property
    def raft_term(self) -> int:
        return TERM

    @property
    def is_leader(self) -> bool:
        return self.leads

    @property
    def leader_id(self) -> int:
        return self.member_id if self.leads else 0

    @property
    def reachable_leader_id(self) -> int:
        return self.leader_id

    @property
    def raft(self) -> Any:
        leader = self.member_id if self.leads else 0
        index = self.machine.applied_index
        return SimpleNamespace(term=TERM, leader_id=leader, commit=index, conf=self.cluster.conf)

    def submit(self, kind: int, body: bytes, waiter: Waiter, user: bytes = b"") -> None:
        self.submitted.append(kind)
        if kind in MEMBERSHIP_KINDS:
            kind, body = admit(kind, body, self.membership_view())
        self._seq += 1
        data = encode_batch(self.member_id, 1, self._seq, [(kind, body)])
        index = self.machine.applied_index + 1
        origin = (self.member_id, 1)
        member = kind in MEMBERSHIP_KINDS
        ((_, applied),) = self.machine.apply(index, TERM, data, local_origin=origin, membership=member)
        while self.compacts and not self.machine.store.compact_step():
            pass
        if applied.error is not None:
            waiter.fail(applied.error.code, applied.error.message)
        else:
            waiter.reply(applied.body)
        if self.cluster.conf.joint:
            self.submit(CommandKind.LEAVE_JOINT, b"", _IgnoredReply())

    def read(self, waiter: LinearizableRead) -> None:
        waiter.run()

    def membership_view(self) -> MembershipView:
        return build_view(self.cluster, self._status(), tick_s=0.01, entry_bytes=100.0)

    def join_progress(self) -> Mapping[int, JoinProgress]:
        return self.policy.progress(self.membership_view())

    async def hand_over(self, target: int, timeout: float) -> bool:
        raise NotImplementedError

    def _status(self) -> Status:
        last = self.machine.applied_index
        healthy = ProgressStatus(
            match=last,
            next=last + 1,
            state="replicate",
            recent_active=True,
            inflight_messages=0,
            inflight_bytes=0,
            pending_snapshot=0,
            last_contact_ticks=1,
        )
        progress = {
            member.id: msgspec.structs.replace(healthy, **self.seen.get(member.id, {}))
            for member in self.cluster.members
        }
        return Status(
            id=self.member_id,
            role=StateRole.LEADER if self.leads else StateRole.FOLLOWER,
            term=TERM,
            vote=self.member_id,
            leader_id=self.member_id if self.leads else 0,
            first_index=1,
            last_index=last,
            durable=last,
            commit=last,
            applied=last,
            conf=self.cluster.conf,
            transferee=0,
            uncommitted_bytes=0,
            progress=progress if self.leads else {},
        )


class _IgnoredReply:
    done = False

    def reply(self, body: bytes) -> None:
        pass

    def fail(self, code: int, message: str) -> None:
        raise AssertionError(message)


NEVER_CAME: dict[str, Any] = {"match": 0, "state": "probe", "last_contact_ticks": 100_000, "recent_active": False}
LAGS: dict[str, Any] = {"match": 1, "state": "probe"}


@contextmanager
def running_membership_server(founders: str = "n1=127.0.0.1:2380") -> Iterator[MembershipServer]:
    """Run the server on its own event loop."""
    host = MembershipServer(founders)
    loop = asyncio.new_event_loop()
    table = ServiceTable()

    async def start() -> Server:
        ClusterService(host).register(table)
        KvService(host).register(table)  # type: ignore[arg-type]
        MaintenanceService(
            host,
            size_bytes=lambda: (8192, 4096),
            hand_over_timeout_s=1.0,
            make_snapshot=_no_snapshot,
            directory=Path(tempfile.gettempdir()),
        ).register(table)
        server = Server(table)
        address, port = await server.start("127.0.0.1", 0)
        host.endpoint = f"{address}:{port}"
        host.publish()
        return server

    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    try:
        server = asyncio.run_coroutine_threadsafe(start(), loop).result(DEADLINE_S)
        yield host
        asyncio.run_coroutine_threadsafe(server.close(0.0), loop).result(DEADLINE_S)
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join(DEADLINE_S)
        loop.close()
