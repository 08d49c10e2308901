"""Authentication with tokens of the identity service (`plasmacloud.identity`), enabled by ``--iam``.

The records needed to verify a token are in the member's own data, so a member depends on no other process to start or
serve. Passwords and certificates still work; the identity servers themselves need one to write those records.
"""

from collections.abc import Container, Iterable, Mapping

from plasmacloud.base.keys import key_range
from plasmacloud.chainfire.auth.records import ROOT
from plasmacloud.chainfire.mvcc.store import MvccStore
from plasmacloud.client.types import KeyValue, key_value
from plasmacloud.identity import records
from plasmacloud.identity.access_tokens import TokenRefused
from plasmacloud.identity.records import GROUP
from plasmacloud.identity.verifier import Stale, Verifier
from plasmacloud.rpc.proto import rpc_pb2

_CHANGES = records.CHANGES.encode()
_SERVED = records.SERVED.encode()


def store_user(name: str, groups: Iterable[str], users: Container[str]) -> str:
    """Map an IAM user to a store user: the one with the same name, or else that of their first group.

    If there is neither, the result is ``iam:NAME``, which has no permissions, like any unknown user.

    The result is never ``root``: an IAM administrator can create a user with any name and must not become root that
    way. Grant the root role instead.
    """
    mine = (name, *(GROUP + group for group in sorted(groups)))
    return next((user for user in mine if user in users and user != ROOT), f"iam:{name}")


class OwnRecords:
    """The public IAM records in the local store, as a `identity.verifier.Copy` that reloads on change."""

    age_s = 0.0
    """Always 0, because the records are as fresh as everything else that this member serves."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self._changed: bytes | None = None
        self._served: bytes | None = None
        self._view: Mapping[str, KeyValue] = {}

    @property
    def changed(self) -> bytes | None:
        """A value that changes whenever IAM users, groups, roles or keys change."""
        return self._store.index.newest(_CHANGES)

    @property
    def view(self) -> Mapping[str, KeyValue]:
        """The current records. During a transaction, they are those from before it."""
        store = self._store
        if store.tip == store.revision:
            changed, served = self.changed, store.index.newest(_SERVED)
            if changed != self._changed:
                self._view = self._read(*key_range(records.PUBLIC, prefix=True))
            elif served != self._served:  # changes every few seconds, while nothing else does
                self._view = {**self._view, **self._read(_SERVED, b"")}
            self._changed, self._served = changed, served
        return self._view

    def has_ended(self, session: str) -> bool:
        """Return whether a login session has been ended. `view` may not show that, because it is no IAM change."""
        return self._store.index.newest((records.ENDED_SESSIONS + session).encode()) is not None

    def _read(self, start: bytes, end: bytes) -> dict[str, KeyValue]:
        answer = self._store.range(rpc_pb2.RangeRequest(key=start, range_end=end))
        found = map(key_value, rpc_pb2.RangeResponse.FromString(answer).kvs)
        return {kv.key.decode(errors="surrogateescape"): kv for kv in found}


class IamTokens:
    """A member's verifier of IAM tokens."""

    def __init__(self, store: MvccStore) -> None:
        self._records = OwnRecords(store)
        self._verifier = Verifier(self._records)

    @property
    def changed(self) -> bytes | None:
        """A value that changes whenever a user may have lost a permission."""
        return self._records.changed

    def owner(self, token: str, users: Container[str], client_name: str | None) -> str | None:
        """Return the store user for a token, or None if it is not a valid IAM token.

        ``client_name`` is the name in the connection's certificate, or None if clients need no certificate. A token
        issued for a certificate is valid only with a certificate of the same name.
        """
        try:
            caller = self._verifier.identify(token, certified_name=client_name or "")
        except (TokenRefused, Stale):
            return None
        if caller.session and self._records.has_ended(caller.session):
            return None
        return store_user(caller.name, self._verifier.directory.groups_of(caller.name), users)
