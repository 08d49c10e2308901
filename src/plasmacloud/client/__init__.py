"""Python client for ChainFire and etcd, also used by every service, the command line and the lab.

::

    async with Client(["127.0.0.1:2379", "127.0.0.1:22379"]) as client:
        await client.put("greeting", "hello")
        answer = await client.get("greeting")
        done = await client.txn(Txn().when(missing("lock")).then(put("lock", "me")).otherwise(get("lock")))

`errors` describes what a caller may conclude from each failure; `outcome` explains how failures are classified.
"""

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client.auth import Access, Auth, AuthStatus, Permission
from plasmacloud.client.calls import NO_RETRY, RetryPolicy
from plasmacloud.client.client import Client, EndpointHealth
from plasmacloud.client.election import Election, Leader, Leadership
from plasmacloud.client.errors import (
    Attempt,
    ClientError,
    Compacted,
    DeadlineExceeded,
    DeadlineNotExecuted,
    DeadlineOutcomeUnknown,
    LeadershipLost,
    LeaseNotFound,
    LockHeld,
    NotExecuted,
    OutcomeUnknown,
    RequestRefused,
    Unavailable,
    still_unknown,
)
from plasmacloud.client.key_queue import Turn
from plasmacloud.client.keys import Key
from plasmacloud.client.leases import Lease, boottime_s
from plasmacloud.client.lock import Lock
from plasmacloud.client.mirror import Mirror
from plasmacloud.client.ops import (
    Compare,
    CompareTarget,
    Delete,
    Get,
    Op,
    Order,
    Put,
    Relation,
    SortBy,
    Subject,
    Txn,
    create_revision,
    delete,
    exists,
    get,
    lease,
    missing,
    mod_revision,
    put,
    value,
    version,
)
from plasmacloud.client.sync import SyncClient
from plasmacloud.client.types import (
    Alarm,
    AlarmKind,
    ClusterView,
    CompactResult,
    DeleteResult,
    Event,
    EventKind,
    HashKv,
    Header,
    Health,
    Join,
    KeyValue,
    LeaseAlive,
    LeaseGranted,
    LeaseTimeToLive,
    Member,
    MemberAdded,
    MemberList,
    MemberProgress,
    PutResult,
    RangeResult,
    SnapshotChunk,
    Status,
    TxnResult,
    WatchBatch,
)
from plasmacloud.client.watch import Watch
from plasmacloud.rpc.status import StatusCode

__all__ = [
    "NO_RETRY",
    "Access",
    "Alarm",
    "AlarmKind",
    "Attempt",
    "Auth",
    "AuthStatus",
    "Client",
    "ClientError",
    "ClientTls",
    "ClusterView",
    "CompactResult",
    "Compacted",
    "Compare",
    "CompareTarget",
    "ConfigError",
    "DeadlineExceeded",
    "DeadlineNotExecuted",
    "DeadlineOutcomeUnknown",
    "Delete",
    "DeleteResult",
    "Election",
    "EndpointHealth",
    "Event",
    "EventKind",
    "Get",
    "HashKv",
    "Header",
    "Health",
    "Join",
    "Key",
    "KeyValue",
    "Leader",
    "Leadership",
    "LeadershipLost",
    "Lease",
    "LeaseAlive",
    "LeaseGranted",
    "LeaseNotFound",
    "LeaseTimeToLive",
    "Lock",
    "LockHeld",
    "Member",
    "MemberAdded",
    "MemberList",
    "MemberProgress",
    "Mirror",
    "NotExecuted",
    "Op",
    "Order",
    "OutcomeUnknown",
    "Permission",
    "Put",
    "PutResult",
    "RangeResult",
    "Relation",
    "RequestRefused",
    "RetryPolicy",
    "SnapshotChunk",
    "SortBy",
    "Status",
    "StatusCode",
    "Subject",
    "SyncClient",
    "TlsFiles",
    "Turn",
    "Txn",
    "TxnResult",
    "Unavailable",
    "Watch",
    "WatchBatch",
    "boottime_s",
    "create_revision",
    "delete",
    "exists",
    "get",
    "lease",
    "missing",
    "mod_revision",
    "put",
    "still_unknown",
    "value",
    "version",
]
