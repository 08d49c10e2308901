"""Tells a network resource from an earlier one with the same name.

The topology cannot hold IDs, because older releases reject unknown fields in it. Each project therefore has a separate
record, which is written in the same transactions. Its *epoch* changes whenever a resource may disappear, and a resource
remembers the epoch in which it was created. Deleted resources take no space, and older ones have the empty epoch.
"""

import secrets
from collections.abc import Mapping
from typing import Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.client import KeyValue
from plasmacloud.common.network_model.topology import KINDS, Topology

INCARNATIONS: Final = store_keys.NETWORK_INCARNATIONS
"""The prefix of each project's record. The record outlives its project, whose name may be reused too."""


class Incarnations(msgspec.Struct, frozen=True):
    """A project's current epoch, and the epochs of its resources by ``KIND/NAME``."""

    epoch: str = ""
    created_in: dict[str, str] = {}

    def identity(self, kind: str, name: str) -> str:
        """Return a text that no earlier or later resource of this kind has."""
        epoch = self.created_in.get(f"{kind}/{name}")
        return f"{name}/{epoch}" if epoch else name

    def after_change(self, before: Topology, after: Topology, *, on_trial: bool) -> "Incarnations":
        """Return the record after a change. A trial may be rolled back, so the record then covers both topologies."""
        old, new = _resources(before), _resources(after)
        epochs = {key: epoch for key, epoch in self.created_in.items() if key in old and (on_trial or key in new)}
        if self.epoch:
            epochs |= dict.fromkeys(sorted(new - old), self.epoch)
        may_disappear = old ^ new if on_trial else old - new
        return Incarnations(secrets.token_hex(8) if may_disappear else self.epoch, epochs)


def incarnations_in(view: Mapping[str, KeyValue], project: str) -> Incarnations:
    """Decode a project's record from keys of the store."""
    stored = view.get(INCARNATIONS + project)
    return Incarnations() if stored is None else msgspec.json.decode(stored.value, type=Incarnations)


def _resources(topology: Topology) -> set[str]:
    return {f"{kind}/{name}" for kind in KINDS for name in topology.of(kind)}
