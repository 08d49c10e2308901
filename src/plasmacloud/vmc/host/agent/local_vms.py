"""An index of the VMs that concern this host, so that the agent's work does not grow with the cluster."""

from collections.abc import Iterable, Mapping

import msgspec

from plasmacloud.client import KeyValue
from plasmacloud.vmc.host.agent.reconcile import VmRecords
from plasmacloud.vmc.model.records import (
    ARRIVALS,
    DEPARTURES,
    EXPORTS,
    FREEZES,
    OWNERS,
    REPORTS,
    VMS,
    Departure,
    Freeze,
    MigrationTarget,
    Owner,
    Record,
    Report,
    VmSpec,
    decode_record,
)
from plasmacloud.vmc.model.storage_records import Export


class LocalVms:
    """Tracks the ``names`` of the VMs that are assigned or migrating to ``host``. ``records`` is `Mirror.current`."""

    def __init__(self, host: str, records: Mapping[str, KeyValue]) -> None:
        self._host = host
        self._records = records
        self.names: set[str] = set()

    def update(self, keys: Iterable[str], guests: Mapping[str, object]) -> bool:
        """Take in changed keys, and return whether any belongs to a VM that is local or among the ``guests``."""
        is_relevant = False
        for key in keys:
            vm = key.rpartition("/")[2]
            if key.startswith(OWNERS):
                (self.names.add if self._is_local(key) else self.names.discard)(vm)
            is_relevant = is_relevant or vm in self.names or vm in guests
        return is_relevant

    def _is_local(self, key: str) -> bool:
        try:
            owner = decode_record(self._records[key].value, Owner)
        except (KeyError, UnicodeError, msgspec.MsgspecError):
            return False
        return self._host in (owner.host, owner.next_host)


def records_of(view: Mapping[str, KeyValue], vm: str) -> VmRecords:
    """Decode the records of a VM. Raises `msgspec.MsgspecError`."""
    return VmRecords(
        owner=_record(view, OWNERS + vm, Owner),
        spec=_record(view, VMS + vm, VmSpec),
        export=_record(view, EXPORTS + vm, Export),
        report=_record(view, REPORTS + vm, Report),
        arrival=_record(view, ARRIVALS + vm, MigrationTarget),
        departure=_record(view, DEPARTURES + vm, Departure),
        freeze=_record(view, FREEZES + vm, Freeze),
    )


def _record(view: Mapping[str, KeyValue], key: str, kind: type[Record]) -> Record | None:
    stored = view.get(key)
    return None if stored is None else decode_record(stored.value, kind)
