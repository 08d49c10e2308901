"""Backup metadata, and the backup reports that machines write to the store."""

import re
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

import msgspec

from plasmacloud.base import store_keys
from plasmacloud.base.stored_json import decode_or_none

if TYPE_CHECKING:
    from plasmacloud.client import Client

FORMAT: Final = 1
REPORTS: Final = store_keys.BACKUP + "reports/"
"""The key prefix of backup reports; the machine name follows."""
EXCLUDED: Final = store_keys.BACKUP + "excluded/"
"""The key prefix of the sources that opted out of backups; a name such as ``vms/web1`` follows.

The value is the source's identity, or is empty if the exclusion applies to any source of that name.
"""
EXCLUDED_SSE_C: Final = store_keys.BACKUP + "excluded-sse-c/"
"""The key prefix of the buckets whose backups count as complete without SSE-C objects; ``buckets/NAME`` follows.

The value is the bucket's creation time in nanoseconds, so a later bucket of that name does not inherit this.
"""
LOST: Final = store_keys.BACKUP + "lost/"
"""The key prefix of the sources that a disaster recovery has yet to restore. See `lost_disks.LostSource`."""
UNSEARCHED: Final = store_keys.BACKUP + "unsearched/"
"""The key prefix of the kinds, such as ``vms``, that a recovery has yet to search for sources newer than the store."""
FOLDERS: Final = store_keys.BACKUP + "folders/"
"""The key prefix of the remembered identities of backup folders."""
ACCESS: Final = store_keys.BACKUP + "access/"
"""The key prefix of the `MachineAccess` records; the machine name follows."""
RUNNERS: Final = store_keys.BACKUP + "runners/"
"""The key prefix of the leased keys of the schedulers that are running; the machine name follows."""
USAGE: Final = store_keys.BACKUP + "usage/"
"""The key prefix of the `Usage` records; the digest of the destination's place follows."""
CONFIRMED_KEYS: Final = store_keys.BACKUP + "confirmed-keys/"
"""The key prefix of the encryption keys of which an operator has shown a copy.

`Destination.key_check` follows, or the ID of an SSE-S3 master key.
"""
UNCONFIRMED_SEALING_KEY: Final = store_keys.BACKUP + "unconfirmed-sealing-key"
"""Holds the ID of the cluster's sealing key, from its creation until an operator has shown a copy. See `sealing`."""
NAME: Final = re.compile(r"(store|vm|election|metrics|bucket|images|machine)-\d{8}T\d{6}Z")
BY_SCHEDULE: Final = "schedule"
BY_COMMAND: Final = "command"
BY_USER: Final = "user"
"""The values of `Backup.series` for `plasma backup serve`, `plasma backup run` and the API."""


def name_at(kind: str, second: int) -> str:
    """Return the name of a backup taken at the given Unix time."""
    return f"{kind}-{datetime.fromtimestamp(second, UTC):%Y%m%dT%H%M%SZ}"


class Trial(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a test restore. ``problem`` is empty if it succeeded."""

    at_ns: int
    took_s: float
    problem: str = ""


class Backup(msgspec.Struct, frozen=True, kw_only=True):
    """A backup's metadata.

    ``sha256`` is the checksum of the stored file. ``keys`` counts keys, rows, samples or files. ``sealed`` means
    encrypted. ``size_bytes`` is the space that this backup added to its destination.
    """

    format: int = FORMAT
    name: str
    taken_ns: int
    machine: str
    release: str
    endpoint: str = ""
    size_bytes: int
    sha256: str
    revision: int = 0
    keys: int = 0
    sealed: bool = False
    trial: Trial | None = None
    identity: str = ""
    """Tells apart VMs, buckets or clusters that had the same name."""
    layout: str = ""
    """Empty if the stored file holds the data. Otherwise that file is the manifest of an incremental backup."""
    data_bytes: int = 0
    read_bytes: int = 0
    compared_bytes: int = 0
    """The further data that a storage server has read, but has not sent because the previous backup has it."""
    full_read: str = ""
    """Why a backup that has a predecessor had to read all data of a disk, instead of only its changes."""
    skipped: int = 0
    """The number of objects that were left out because they use SSE-C, which happens only below release level 8."""
    read_all_ns: int = 0
    """When the chunks that it shares with earlier backups were last read back. 0 means never, or that one is bad.

    The regions of a volume are read in turn, and all turns up to this time have been taken.
    """
    sought_relatives: bool = False
    """Whether it or an earlier backup of its chain has looked for the chunks of related VMs, which happens once."""
    other_key_ns: int = 0
    """When a scrub could last verify only its checksum, because it needs another key."""
    cluster: str = ""
    """The ID of the cluster that took the backup. Releases up to 0.3.0 left this empty."""
    run_ns: int = 0
    """When the run began that took this backup together with those of other sources, or 0."""
    series: str = ""
    """What took the backup. Retention counts each series separately. Releases up to 0.3.0 left this empty."""
    project_created_ns: int | None = None
    """When a VM's project was created, which tells apart projects of one name. Releases up to 0.3.0 left this out."""
    restores_silent: bool = False
    """Whether this snapshot of the store has the record of `silence.marked_for_backup`."""
    volumes: tuple[str, ...] = ()
    """The volumes of a VM that it holds. A backup of a release up to 0.4.0 gets them when it is next read back."""
    excluded: tuple[str, ...] = ()
    """The disks that its job leaves out."""
    quiesced: bool | None = None
    """Whether a VM's file systems were frozen. Releases up to 0.5.0 did not record this."""
    warning: str = ""
    """A problem that does not keep the backup from being restored."""
    unprotected: str = ""
    """Why its older chunks are not locked for as long as it is. It can be restored, but its run has failed."""
    incomplete: str = ""
    """Says what the source failed to deliver, if anything."""
    in_own_storage: bool = False
    """Whether it was written to the object storage of the cluster that took it."""
    master_keys: tuple[str, ...] = ()
    """The IDs of the SSE-S3 master keys without which some of its objects cannot be read."""
    damaged_chunks: int = 0
    """How many of its chunks are known to be missing or corrupt. A listing derives this from `chunks.damage`."""

    def is_of_project(self, created_ns: int) -> bool:
        """Return whether a VM's backup belongs to the project that was created at this time, which is 0 if unknown."""
        if created_ns and self.project_created_ns is not None:
            return self.project_created_ns == created_ns
        return self.taken_ns >= created_ns  # This compares the clocks of two machines, so it is only the fallback.

    @property
    def problem(self) -> str:
        """Why the backup cannot be restored completely, or an empty string."""
        if self.trial is not None and self.trial.problem:
            return self.trial.problem
        if self.damaged_chunks:
            return f"{self.damaged_chunks} of its chunks {'is' if self.damaged_chunks == 1 else 'are'} damaged"
        return self.incomplete

    @property
    def failure(self) -> str:
        """The error message of a run that has taken this backup, or an empty string if that has succeeded."""
        if not self.failed:
            return self.unprotected and f"{self.name} is not immutable: {self.unprotected}"
        is_damaged = self.damaged_chunks or (self.trial is not None and self.trial.problem)
        outcome = "failed its test restore" if is_damaged else "is incomplete"
        return f"{self.name} {outcome}: {self.problem}"

    @property
    def failed(self) -> bool:
        """Whether it is known that the backup cannot be restored completely."""
        return bool(self.problem)

    @property
    def partial(self) -> bool:
        """Whether some of its data is lost, but the rest has passed a test restore."""
        return self.failed and self.trial is not None and not self.trial.problem

    @property
    def proven(self) -> bool:
        """Whether the backup has passed a test restore, and no damage has been found since."""
        return self.trial is not None and not self.problem


class Defects(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a source's backups lack.

    ``damaged`` has the problem of each backup that cannot be restored, and ``damaged_ns`` is the time of the newest of
    them. ``error`` says why the last attempt to back up failed. The other fields are those of the newest backup.
    """

    damaged: dict[str, str] = {}
    damaged_ns: int = 0
    skipped: int = 0
    excluded: tuple[str, ...] = ()
    warning: str = ""
    error: str = ""
    in_own_storage: bool = False
    master_keys: tuple[str, ...] = ()


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """What the last runs of a machine or job have seen, and the ``problem`` of the last one. A time of 0 means never.

    The stored times and damage may be outdated, so readers pass reports through `reports.with_catalog`.
    """

    machine: str
    folder: str
    last_ns: int = 0
    proven_ns: int = 0
    others: dict[str, int] = {}
    """The ``proven_ns`` of each backup source other than the store."""
    every_s: float = 0.0
    buckets: dict[str, int] = {}
    """The creation time of each bucket that it saw, for status, which does not watch the object store's records."""
    automatic: bool = False
    """Whether its schedule includes new VMs, buckets and tenants by itself."""
    defects: dict[str, Defects] = {}
    """The keys are source names, and the empty name is the store. Sources with nothing to list are omitted."""
    problem: str = ""
    aborted_ns: int = 0
    """Set if the problem has ended the whole run. It then concerns each source whose backup is older than this."""


class Usage(msgspec.Struct, frozen=True, kw_only=True):
    """A destination's space. ``sources`` has the bytes of each source, and the end of its newest backup's lock or 0."""

    measured_ns: int
    used_bytes: int
    free_bytes: int | None = None
    sources: dict[str, tuple[int, int]] = {}


class MachineAccess(msgspec.Struct, frozen=True, kw_only=True):
    """Why a machine cannot use each of the cluster's destinations, by place. An empty string means that it can.

    ``declared`` is a digest of the settings that the machine has last given to the cluster. With ``announces``, its
    scheduler has a key below `RUNNERS` while it runs, which those of releases up to 0.7.0 lack.
    """

    machine: str
    default_place: str = ""
    problems: dict[str, str] = {}
    declared: str = ""
    announces: bool = False


async def read_report(client: "Client", machine: str) -> Report | None:
    """Return a machine's report, or None if it has no readable one. Raises `ClientError`."""
    return decode_or_none((await client.get(REPORTS + machine)).first, Report)
