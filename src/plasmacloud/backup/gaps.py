"""Finds what keeps the cluster's jobs and destinations from protecting it, whatever backups exist now."""

import contextlib
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import msgspec

from plasmacloud.backup.catalog.registry import PLACES, Destination, destinations_in
from plasmacloud.backup.coverage import name_sources, unconfirmed_keys
from plasmacloud.backup.jobs.model import JOBS, BackupJob, jobs_in
from plasmacloud.backup.records import ACCESS, CONFIRMED_KEYS, RUNNERS, UNCONFIRMED_SEALING_KEY, MachineAccess
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.client import Client
from plasmacloud.cluster.records import ALIVE, MachineStatus
from plasmacloud.vmc.model.inventory import Inventory, View
from plasmacloud.vmc.service.vms.reads import read_keys

PREFIXES: Final = (JOBS, PLACES, ACCESS, RUNNERS, CONFIRMED_KEYS, UNCONFIRMED_SEALING_KEY)
"""The key prefixes from which a `Setup` is built."""
STORE: Final = "store"


class Gap(msgspec.Struct, frozen=True):
    """A flaw of the backup setup. ``subject`` and ``says`` form a sentence, and ``command`` helps."""

    subject: str
    says: str
    command: str
    is_about_key: bool = False

    def __str__(self) -> str:
        return f"{self.subject} {self.says}"


SEALING_KEY_GAP: Final = Gap(
    "unencrypted backups",
    "seal TPM states, cloud-init data and webhooks with a key of which no copy outside the cluster is confirmed",
    "plasma backup sealing-key export FILE",
    is_about_key=True,
)


class Setup(NamedTuple):
    """The jobs, the current destinations by name, and the ``machines`` that run backups now."""

    jobs: Sequence[BackupJob] = ()
    destinations: Sequence[Destination] = ()
    machines: Sequence[MachineAccess] = ()
    unconfirmed: Sequence[str] = ()
    is_sealing_key_unconfirmed: bool = False

    @classmethod
    def of(cls, view: View, statuses: Collection[MachineStatus]) -> "Setup":
        """A scheduler that does not announce itself runs if its supervisor says so, or if there are no ``statuses``."""
        access = {}
        for key in (key for key in view if key.startswith(ACCESS)):
            with contextlib.suppress(msgspec.MsgspecError):
                access[key.removeprefix(ACCESS)] = msgspec.json.decode(view[key].value, type=MachineAccess)
        assumed = backup_machines(statuses) if statuses else access
        names = {name for name in assumed if name not in access or not access[name].announces}
        names.update(key.removeprefix(RUNNERS) for key in view if key.startswith(RUNNERS))
        current = list({each.name: each for each in reversed(destinations_in(view))}.values())
        return cls(
            jobs_in(view),
            current,
            [access.get(name, MachineAccess(machine=name)) for name in sorted(names)],
            unconfirmed_keys(view),
            UNCONFIRMED_SEALING_KEY in view,
        )

    def jobs_of(self, source: str, inventory: Inventory) -> list[str]:
        """Return the jobs that back up a source such as ``vms/web1`` or ``store``."""
        vm = inventory.vms.get(source.removeprefix("vms/")) if source.startswith("vms/") else None
        names = []
        for job in self.jobs:
            to = self._destination_of(job)
            if to is not None and not to.is_encrypted and source.startswith("machines/"):  # These files include keys.
                continue
            if job.covers("" if source == STORE else source, vm.spec if vm else None):
                names.append(job.name)
        return names

    def without_job(self, sources: Iterable[str], inventory: Inventory, excluded: Collection[str]) -> Gap | None:
        """Name the sources that no job covers, and that have not opted out."""
        names = [each for each in sources if each not in excluded and not self.jobs_of(each, inventory)]
        command = "plasma backup job create nightly --at 02:30"
        return Gap("no backup job", f"covers {name_sources(names)}", command) if names else None

    def gaps(self) -> Iterator[Gap]:
        """Yield the flaws with which even complete and recent backups do not protect the cluster."""
        listing = "plasma backup destination list"
        if self.destinations and not self.machines:
            yield Gap("no machine", "runs backups: add a [backup] table to a server.toml", "plasma server --reload")
        for job in self.jobs if self.machines else ():
            if place := self._unusable_place(job):
                yield Gap("no machine", f"can run the backup job {job.name}, because none can use {place}", listing)
        for name in self.unconfirmed:
            says = "has a key of which no copy outside the cluster is confirmed"
            command = f"plasma backup destination confirm-key {name}"
            yield Gap(f"the backup destination {name}", says, command, is_about_key=True)
        if self.is_sealing_key_unconfirmed:
            yield SEALING_KEY_GAP
        for each in self.destinations:
            if not each.is_encrypted and not each.unencrypted:
                says = "is not encrypted, so it restores no credentials: set key-file or unencrypted under [backup]"
                yield Gap(f"the backup destination {each.label}", says, "plasma backup key FILE", is_about_key=True)

    def failures(self) -> Iterator[Gap]:
        """Yield the jobs whose last run has failed."""
        for job in (each for each in self.jobs if each.problem):
            yield Gap(f"the backup job {job.name}", f"has failed: {job.problem}", f"plasma backup job run {job.name}")

    def obstacle(self, job: BackupJob) -> str:
        """Return why no machine will run a job, or an empty string."""
        if not self.machines:
            return "no machine runs backups"
        return f"no machine can use {place}" if (place := self._unusable_place(job)) else ""

    def _unusable_place(self, job: BackupJob) -> str:
        to = self._destination_of(job)
        return to.place if to and all(each.problems.get(to.place) for each in self.machines) else ""

    def _destination_of(self, job: BackupJob) -> Destination | None:
        return next((each for each in self.destinations if each.name == job.settings.destination), None)


async def read_setup(client: Client) -> Setup:
    """Read the setup from the store. Raises `ClientError`."""
    statuses = (decode_or_none(each, MachineStatus) for each in await client.get(ALIVE, prefix=True))
    return Setup.of(await read_keys(client, *PREFIXES), list(filter(None, statuses)))


def backup_machines(statuses: Iterable[MachineStatus]) -> list[str]:
    """Return the running machines that have the backup role."""
    return sorted(each.name for each in statuses if any(role.name == "backup" for role in each.roles))
