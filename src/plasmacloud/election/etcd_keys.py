"""The keys of an election in etcd or ChainFire, and fencing of writes to those stores.

::

    /plasmacloud/election/NAME/lock    the leader's ID, attached to its lease; deleted when the lease ends
    /plasmacloud/election/NAME/epoch   the most recent leader's ID; never deleted; its *version* is the epoch number

A candidate that finds no lock writes both keys in one transaction, so the epoch increases by exactly one if and only
if the lock is acquired. A guarded write is a transaction with one additional comparison, `fence`::

    await client.txn(Txn().when(fence("scheduler", epoch)).then(put("job/7", "done")))

The store applies transactions serially, so nothing can happen between the comparison and the write.

An election's name may contain slashes, so ``a/probe`` has its keys among the probe keys of ``a``. The two keys above
cannot move, because candidates of all releases must agree on them. Instead, `child_name` escapes the few names that
would be ambiguous, so that every key can be read from its right end.
"""

from typing import Literal
from urllib.parse import quote

from plasmacloud.base import store_keys
from plasmacloud.client.ops import Compare, version
from plasmacloud.election.leadership import Epoch

PREFIX = store_keys.ELECTIONS
TIMELINE = 0
"""The timeline of all epochs in etcd or ChainFire, whose history never forks."""


def lock_name(election: str) -> str:
    """Return the key that exists while the election has a leader."""
    return f"{PREFIX}/{election}/lock"


def epoch_name(election: str) -> str:
    """Return the key whose version is the newest epoch number."""
    return f"{PREFIX}/{election}/epoch"


def child_prefix(election: str, kind: Literal["contenders", "probe"]) -> str:
    """Return the prefix of an election's heartbeats or probe keys. Other elections may have keys below it too."""
    return f"{PREFIX}/{election}/{kind}/"


def child_name(election: str, kind: Literal["contenders", "probe"], name: str) -> str:
    """Return the key for a node ID or probe key. These are printable, so a tab can mark an escaped one."""
    is_ambiguous = "/" in name or name in ("lock", "epoch")
    return child_prefix(election, kind) + ("\t" + quote(name, safe="") if is_ambiguous else name)


def fence(election: str, epoch: Epoch) -> Compare:
    """Return a transaction comparison that succeeds only while ``epoch`` is the newest epoch."""
    return version(epoch_name(election)) == epoch.number
