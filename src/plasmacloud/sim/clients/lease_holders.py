"""Simulated clients that hold leases, and the guarantees that they check.

A holder has one lease at a time and usually renews it in time. It attaches keys to the lease, overwrites and deletes
them, and sometimes revokes or abandons the lease. Like a correct client, it measures the TTL from the time at which it
*sent* the last acknowledged request.

Two rules are checked:

- `a lease never expires early`: when the first member applies a lease's expiry, the TTL must also have elapsed
  for the holder, including responses that reach the holder later.
- `a renewal is confirmed by a leader`: a renewal is never confirmed in a term that a later leader had already
  superseded when the request was sent.
"""

import random
from collections.abc import Callable

from plasmacloud.chainfire.state.cluster_version import LEASES
from plasmacloud.chainfire.state.member_commands import CommandKind
from plasmacloud.rpc.proto import rpc_pb2
from plasmacloud.rpc.status import StatusCode
from plasmacloud.sim.model import Model
from plasmacloud.sim.node import Node
from plasmacloud.sim.runtime.clock import NS_PER_S, World
from plasmacloud.sim.runtime.trace import Trace
from plasmacloud.sim.violation import Violation

_KEYS = 3
_SHORTEST_S, _LONGEST_S = 1, 3
_TIMEOUT_S = 2.0
_DRIFT = 0.05  # allowance for a leader's clock running fast; larger than any simulated drift
_SLACK_NS = NS_PER_S // 100
_DOINGS = ("renew", "put", "free", "delete", "revoke", "forget")
_WEIGHTS = (60, 20, 5, 5, 3, 5)


class LeaseGuarantees:
    """The guaranteed lifetime of each lease and the time at which it actually expired."""

    def __init__(self, world: World, model: Model, fail: Callable[[Violation], None]) -> None:
        self.model = model
        self._world = world
        self._fail = fail
        self._until_ns: dict[int, int] = {}
        self._ended_ns: dict[int, int] = {}
        model.on_expired = self._expired

    def answered(self, lease: int, sent_ns: int, ttl_s: int) -> None:
        """Record an acknowledged grant or renewal that was sent at ``sent_ns``."""
        until_ns = sent_ns + round(ttl_s * NS_PER_S * (1 - _DRIFT)) - _SLACK_NS
        self._until_ns[lease] = max(self._until_ns.get(lease, 0), until_ns)
        self._check(lease)

    def given_up(self, lease: int) -> None:
        """Drop the guarantee for a lease that its holder is revoking."""
        self._until_ns.pop(lease, None)

    def outdated(self, text: str) -> None:
        """Report a renewal that was confirmed in a stale term."""
        self._fail(Violation("a renewal is confirmed by a leader", text))

    def _expired(self, lease: int) -> None:
        self._ended_ns[lease] = self._world.now_ns
        self._check(lease)

    def _check(self, lease: int) -> None:
        until_ns, ended_ns = self._until_ns.get(lease, 0), self._ended_ns.get(lease)
        if ended_ns is not None and ended_ns < until_ns:
            self._fail(
                Violation(
                    "a lease never expires early",
                    f"lease {lease:x} expired {(until_ns - ended_ns) / NS_PER_S:.3f} s too early",
                )
            )


class _Waiter:
    """Passes the response to a command or lease query to a callback."""

    done = False

    def __init__(self, told: Callable[[int | None], None]) -> None:
        self._told = told

    def reply(self, _body: bytes) -> None:
        self._told(1)

    def answer(self, ttl_s: int, _remaining_s: float) -> None:
        self._told(ttl_s)

    def fail(self, _code: StatusCode, _message: str) -> None:
        self._told(None)


class Holder:
    """A simulated client that holds one lease at a time."""

    def __init__(
        self,
        number: int,
        seed: int,
        world: World,
        trace: Trace,
        nodes: Callable[[], list[Node]],
        promises: LeaseGuarantees,
    ) -> None:
        self.number = number
        self._rng = random.Random(f"holder/{seed}/{number}")
        self._world = world
        self._trace = trace
        self._nodes = nodes
        self._promises = promises
        self._lease = 0
        self._ttl_s = 0
        self._asked = 0

    def act(self) -> None:
        """Send the next request, or retry later if no member is available."""
        nodes = self._nodes()
        if not nodes:
            self._world.after(NS_PER_S, self.act)
            return
        node = nodes[self._rng.randrange(len(nodes))]
        if node.member is None or node.member.machine.cluster.version < LEASES:  # leases are not enabled yet
            self._world.after(NS_PER_S, self.act)
            return
        (what,) = self._rng.choices(_DOINGS, _WEIGHTS)
        self._asked += 1
        self._world.after(round(_TIMEOUT_S * NS_PER_S), self._time_out, self._asked)
        if not self._lease:
            self._grant(node)
        elif what == "renew":
            self._renew(node)
        elif what == "revoke":
            self._promises.given_up(self._lease)
            lease, self._lease = self._lease, 0
            self._command(node, CommandKind.LEASE_REVOKE, rpc_pb2.LeaseRevokeRequest(ID=lease))
        elif what == "forget":
            self._lease = 0
            self._pause(self._asked)
        elif what == "delete":
            self._command(node, CommandKind.DELETE_RANGE, rpc_pb2.DeleteRangeRequest(key=self._key()))
        else:
            lease = self._lease if what == "put" else 0
            put = rpc_pb2.PutRequest(key=self._key(), value=b"%d" % self._asked, lease=lease)
            self._command(node, CommandKind.PUT, put)

    def _key(self) -> bytes:
        return b"h%d.%d" % (self.number, self._rng.randrange(_KEYS))

    def _grant(self, node: Node) -> None:
        lease, ttl_s = self.number + 1 << 32 | self._asked, self._rng.randint(_SHORTEST_S, _LONGEST_S)
        sent_ns = self._world.now_ns

        def granted() -> None:
            self._trace.count("leases granted")
            self._lease, self._ttl_s = lease, ttl_s
            self._promises.answered(lease, sent_ns, ttl_s)

        self._command(node, CommandKind.LEASE_GRANT, rpc_pb2.LeaseGrantRequest(ID=lease, TTL=ttl_s), granted)

    def _command(
        self,
        node: Node,
        kind: CommandKind,
        request: "rpc_pb2.PutRequest | rpc_pb2.DeleteRangeRequest | rpc_pb2.LeaseGrantRequest "
        "| rpc_pb2.LeaseRevokeRequest",
        then: Callable[[], None] | None = None,
    ) -> None:
        asked = self._asked

        def told(answer: int | None) -> None:
            if answer is not None and then is not None and asked == self._asked:
                then()
            self._pause(asked)

        assert node.member is not None
        assert node.process is not None
        node.process.loop.enter(node.member.replica.submit, kind, request.SerializeToString(), _Waiter(told))

    def _renew(self, node: Node) -> None:
        member, process, lease, asked = node.member, node.process, self._lease, self._asked
        assert member is not None
        assert process is not None
        sent_ns, led_term = self._world.now_ns, self._promises.model.led_term

        def told(ttl_s: int | None) -> None:
            if ttl_s:
                self._trace.count("leases renewed")
                if member.raft.term < led_term:
                    self._promises.outdated(
                        f"member {member.raft.id:x} renewed lease {lease:x} in term {member.raft.term}, but term "
                        f"{led_term} already had a leader when the request was sent"
                    )
                self._promises.answered(lease, sent_ns, ttl_s)
            elif ttl_s == 0 and lease == self._lease:
                self._lease = 0
            self._pause(asked)

        def ask() -> None:
            member.replica.leases.ask(lease, _Waiter(told), renew=True)

        process.loop.enter(ask)

    def _time_out(self, asked: int) -> None:
        self._pause(asked)

    def _pause(self, asked: int) -> None:
        """Schedule the next action, once, after request number ``asked`` has finished or timed out."""
        if asked == self._asked:
            self._asked += 1
            self._world.after(round(self._rng.expovariate(4.0) * NS_PER_S), self.act)


def make_holders(
    count: int, seed: int, world: World, trace: Trace, nodes: Callable[[], list[Node]], promises: LeaseGuarantees
) -> list[Holder]:
    return [Holder(number, seed, world, trace, nodes, promises) for number in range(count)]
