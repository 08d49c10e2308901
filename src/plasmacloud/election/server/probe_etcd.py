"""The probe endpoint on etcd or ChainFire, where fencing is one more comparison in the write transaction."""

import contextlib

import msgspec

from plasmacloud.client import Client, ClientError, OutcomeUnknown, Txn, get, put
from plasmacloud.client.types import RangeResult
from plasmacloud.election.errors import StaleEpoch
from plasmacloud.election.etcd_keys import TIMELINE, child_name, child_prefix, epoch_name, fence
from plasmacloud.election.leadership import Epoch
from plasmacloud.election.server.probe import WRITE_TIMEOUT_S, ProbeValue, WriteNotExecuted, WriteOutcomeUnknown


class _Stored(msgspec.Struct, frozen=True):
    value: str
    epoch: str


class EtcdProbe:
    """A `plasmacloud.election.server.probe.Probe` that stores each probe key as a key in etcd or ChainFire."""

    def __init__(self, backend: str, election: str) -> None:
        self._client = Client(backend.removeprefix("etcd://").rstrip("/").split(","), timeout=WRITE_TIMEOUT_S)
        self._election = election

    async def put(self, key: str, value: str, epoch: Epoch) -> ProbeValue:
        name = self._name(key)
        data = msgspec.json.encode(_Stored(value, str(epoch)))
        newest = epoch_name(self._election)
        order = Txn().when(fence(self._election, epoch)).then(put(name, data), get(name)).otherwise(get(newest))
        try:
            done = await self._client.txn(order)
        except OutcomeUnknown as error:
            raise WriteOutcomeUnknown(str(error)) from error
        except ClientError as error:
            raise WriteNotExecuted(str(error)) from error
        found = done.responses[-1]
        assert isinstance(found, RangeResult), found
        if not done.succeeded:
            current = Epoch(TIMELINE, found.kvs[0].version) if found.kvs else None
            raise StaleEpoch(self._election, epoch, current)
        return ProbeValue(key, value, str(epoch), found.kvs[0].version)

    async def get(self, key: str) -> ProbeValue | None:
        names = {self._name(key), child_prefix(self._election, "probe") + key}  # Releases up to 0.3.0 do not escape.
        try:
            candidates = [kv for name in names for kv in await self._client.get(name)]
        except ClientError as error:
            raise WriteNotExecuted(str(error)) from error
        for kv in sorted(candidates, key=lambda kv: -kv.mod_revision):
            with contextlib.suppress(msgspec.DecodeError):  # The unescaped key may belong to another election.
                stored = msgspec.json.decode(kv.value, type=_Stored)
                return ProbeValue(key, stored.value, stored.epoch, kv.version)
        return None

    async def warm_up(self) -> None:
        """Open the connection by reading a key."""
        await self.get("")

    def _name(self, key: str) -> str:
        return child_name(self._election, "probe", key)
