"""Counts the work that a volume gives its drive."""

import time

from plasmacloud.vmc.model.drive_load import DriveUse


class Meter:
    """The running totals of `DriveUse`. They need no lock, because an occasionally lost count does no harm."""

    def __init__(self) -> None:
        self.began_s = time.monotonic()
        self.transfer_s = self.sync_s = 0.0
        self.syncs = self.guest_bytes = self.resync_bytes = self.backup_bytes = self.scrub_bytes = 0

    def read(self) -> DriveUse:
        sizes = self.guest_bytes, self.resync_bytes, self.backup_bytes, self.scrub_bytes
        return DriveUse(self.transfer_s + self.sync_s, self.syncs, self.sync_s, *sizes)
