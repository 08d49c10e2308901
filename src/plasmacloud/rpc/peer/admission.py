"""Admission control for connections between cluster members.

Both sides are validated during the handshake, before any frame passes: the caller by its HELLO and the responder by its
WELCOME. The protocol fields (version, cluster, member IDs) are checked first, then the TLS certificate (`certificate`),
and last the `PeerValidator`. The validator knows the membership and the peer's earlier incarnations, and may need time
to make a new incarnation durable.

*Settling.* A member that has just started may itself be unfit to take part, and only some of its peers may know that.
Admitted links are therefore *held*, silent in both directions, until every peer has given its verdict or is known to be
unreachable. A member that one reachable peer refuses thus cannot vote through another in the meantime.
"""

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from typing import TypeAlias

import msgspec

from plasmacloud.base.logging import get_logger
from plasmacloud.rpc.peer.link import IncomingLink, OutgoingLink, PeerLink
from plasmacloud.rpc.peer.log_filter import OncePerReason
from plasmacloud.rpc.peer.wire import Hello, Identity, PeerClaim, PeerRefusal, Welcome

PeerValidator: TypeAlias = Callable[[PeerClaim], "PeerRefusal | asyncio.Future[None] | None"]
"""Validates a peer's claim. Returns None to accept, a refusal, or a future whose success accepts the peer."""

log = get_logger("peer")


class PeerAdmission:
    """Admits or refuses peers, and holds admitted links while the local member settles."""

    def __init__(
        self, identity: Identity, judge: PeerValidator | None, logged: OncePerReason, opened: Callable[[PeerLink], None]
    ) -> None:
        """``opened`` is called for each admitted link once frames may pass."""
        self.removed: set[int] = set()  # members that are refused as removed
        self._identity = identity
        self._judge = judge
        self._logged = logged
        self._opened = opened
        self._awaited: set[int] = set()  # members whose first verdict is outstanding
        self._held: dict[PeerLink, None] = {}

    def set_identity(self, identity: Identity) -> None:
        """Replace the identity that the local member presents."""
        self._identity = identity

    # Verdicts

    def greeted(self, link: IncomingLink, hello: Hello) -> None:
        """Admit or refuse an incoming connection based on its HELLO."""
        verdict = self._identity.judge_hello(hello, sender_removed=hello.member_id in self.removed)
        if not isinstance(verdict, PeerRefusal) and link.certificate is not None:
            verdict = link.certificate.refusal(hello.name) or verdict
        if isinstance(verdict, PeerRefusal):
            self._refuse(link, hello.name, verdict)
        else:
            self._admit(link, hello.claim, hello.name, partial(link.accept, verdict))

    def welcomed(self, link: OutgoingLink, welcome: Welcome) -> None:
        """Admit or refuse an outgoing connection based on the peer's WELCOME."""
        refusal = self._identity.judge_founding(welcome.release)
        if link.certificate is not None:
            refusal = link.certificate.refusal(None) or refusal
        if refusal is not None:
            self._refuse(link, "", refusal)
        else:
            self._admit(link, welcome.claim, "", partial(link.accept, welcome))

    def _admit(self, link: PeerLink, claim: PeerClaim, name: str, accept: Callable[[], None]) -> None:
        if link.certificate is not None:
            claim = msgspec.structs.replace(claim, certified=link.certificate.name)
        verdict = None if self._judge is None else self._judge(claim)
        if verdict is None:
            accept()
        elif isinstance(verdict, PeerRefusal):
            self._refuse(link, name, verdict)
        else:
            verdict.add_done_callback(partial(_remembered, link, accept))

    def _refuse(self, link: PeerLink, name: str, refusal: PeerRefusal) -> None:
        if self._logged.is_new(link.member_id, "refused", refusal):
            member = f"{link.member_id:016x}"
            log.warning("refused a peer", member=member, name=name, address=link.remote, reason=refusal.reason)
        link.refuse(refusal)

    # Settling

    def wait_for(self, members: Iterable[int]) -> None:
        """Hold admitted links until `heard_from` has been called for each of ``members``."""
        self._awaited = set(members)

    def heard_from(self, member_id: int) -> None:
        """Record that a member has given its verdict or is unreachable."""
        if member_id in self._awaited:
            self._awaited.remove(member_id)
            if not self._awaited:
                self.settle()

    def let_in(self, link: PeerLink) -> None:
        """Open a link whose handshake succeeded, or hold it until settling ends."""
        if not self._awaited:
            self._opened(link)
            return
        self._held[link] = None
        if isinstance(link, IncomingLink):
            link.pause()

    def settle(self) -> None:
        """End settling and open all held links."""
        self._awaited.clear()
        held, self._held = self._held, {}
        for link in held:
            if not link.over:
                self._opened(link)
                if isinstance(link, IncomingLink):
                    link.resume()

    def holds(self, link: PeerLink) -> bool:
        """Return whether the link was admitted but is still held."""
        return link in self._held

    def drop(self, member_id: int) -> None:
        """Close the held links of a member."""
        for link in self._held:
            if link.member_id == member_id:
                link.give_up()

    def forget(self, link: PeerLink) -> None:
        self._held.pop(link, None)


def _remembered(link: PeerLink, accept: Callable[[], None], future: "asyncio.Future[None]") -> None:
    """Accept the link once the peer's claim is durable, or close it if the write failed."""
    failed = future.cancelled() or future.exception() is not None
    if link.over:
        return
    if failed:
        link.lose("cannot write the peer's identity to the local disk")
    else:
        accept()
