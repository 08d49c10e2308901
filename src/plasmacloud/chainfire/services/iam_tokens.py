"""Tokens of the identity service (`plasmacloud.common.authorization`) in place of a password, for a member with
``--iam``.

What they are checked by lies in the member's own data. So a member needs no other process to start and to serve, and
passwords and certificates are good as ever: identity servers themselves need one to reach the data that they write.
"""

from collections.abc import Container, Iterable, Mapping

from plasmacloud.base.keys import key_range
from plasmacloud.chainfire.auth.records import ROOT
from plasmacloud.chainfire.mvcc.store import MvccStore
from plasmacloud.client.types import KeyValue, key_value
from plasmacloud.common.authorization import records
from plasmacloud.common.authorization.access_tokens import TokenRefused
from plasmacloud.common.authorization.records import GROUP
from plasmacloud.common.authorization.verifier import Verifier
from plasmacloud.rpc.proto import rpc_pb2

_CHANGES = records.CHANGES.encode()
_SERVED = records.SERVED.encode()


def store_user(name: str, groups: Iterable[str], users: Container[str]) -> str:
    """Which user of this store somebody is: the one of his name, or else of his first group.

    Where there is none he is ``iam:NAME``, whom every permission is denied, as to any user who does not exist.

    Administrators of identities can make a user of any name, and would be ``root`` here by that alone. Whoever shall be
    root gets the role.
    """
    mine = (name, *(GROUP + group for group in sorted(groups)))
    return next((user for user in mine if user in users and user != ROOT), f"iam:{name}")


class OwnRecords:
    """The public records as `common.authorization.verifier.Copy`, read anew when they have changed."""

    age_s = 0.0
    """They are as new as all that this member answers from."""

    def __init__(self, store: MvccStore) -> None:
        self._store = store
        self._changed: bytes | None = None
        self._served: bytes | None = None
        self._view: Mapping[str, KeyValue] = {}

    @property
    def changed(self) -> bytes | None:
        """Another one after each change of users, groups, roles and keys."""
        return self._store.index.newest(_CHANGES)

    @property
    def view(self) -> Mapping[str, KeyValue]:
        """As of now; inside of a transaction, as before it."""
        store = self._store
        if store.tip == store.revision:
            changed, served = self.changed, store.index.newest(_SERVED)
            if changed != self._changed:
                self._view = self._read(*key_range(records.PUBLIC, prefix=True))
            elif served != self._served:  # every few seconds, and nothing else is new
                self._view = {**self._view, **self._read(_SERVED, b"")}
            self._changed, self._served = changed, served
        return self._view

    def _read(self, start: bytes, end: bytes) -> dict[str, KeyValue]:
        answer = self._store.range(rpc_pb2.RangeRequest(key=start, range_end=end))
        found = map(key_value, rpc_pb2.RangeResponse.FromString(answer).kvs)
        return {kv.key.decode(errors="surrogateescape"): kv for kv in found}


class IamTokens:
    """Of one member."""

    def __init__(self, store: MvccStore) -> None:
        self._records = OwnRecords(store)
        self._verifier = Verifier(self._records)

    @property
    def changed(self) -> bytes | None:
        """Another one whenever somebody may have lost something."""
        return self._records.changed

    def owner(self, token: str, users: Container[str], client_name: str | None) -> str | None:
        """Which of the store's users shows this token; None: it is none of the identity service, or no good.

        ``client_name``: of the certificate on its connection; None: clients need none. A token that was made for a
        certificate is good with one of the same name only.
        """
        try:
            caller = self._verifier.identify(token)
        except TokenRefused:
            return None
        if caller.certified and client_name not in (None, caller.name):
            return None
        return store_user(caller.name, self._verifier.directory.groups_of(caller.name), users)
