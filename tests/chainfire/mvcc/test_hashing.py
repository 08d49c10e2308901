"""The hash behind HashKV distinguishes different states."""

from dict_store import DictStore

from plasmacloud.chainfire.mvcc.store import MvccStore
from plasmacloud.rpc.proto.rpc_pb2 import DeleteRangeRequest, PutRequest


def hash_without(gone: bytes) -> bytes:
    store = MvccStore(DictStore(), cluster_id=1, member_id=1)
    for key in (b"a", b"b"):
        store.put(PutRequest(key=key, value=b"x"))
    store.delete_range(DeleteRangeRequest(key=gone))
    return store.state_hash()


def test_deleting_different_keys_gives_different_hashes() -> None:
    assert hash_without(b"a") == hash_without(b"a")
    assert hash_without(b"a") != hash_without(b"b")
