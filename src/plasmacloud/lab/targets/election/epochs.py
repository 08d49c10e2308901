"""The election's table of epochs, as the evidence stores it."""

import msgspec


class EpochRow(msgspec.Struct, frozen=True):
    """One row of ``leader_epochs``."""

    epoch: int
    timeline: int
    holder_id: str
    acquired_at: str
    resigned_at: str
    notes: str
