"""The cluster's backup destinations, and one machine's access to them.

A destination is declared in the settings of any machine, and its record outlives that machine. The record names the
files of the key and the credentials. A destination that an administrator adds through the API has no such files. Its
secrets are in the store, under a prefix of their own that no route, page or support bundle reads.
"""

import asyncio
import contextlib
import hashlib
import os
from collections.abc import Callable, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Self, TypeVar

import msgspec

from plasmacloud.backup.destinations import BackupDestination, BucketDestination, open_destination
from plasmacloud.backup.encryption import key_check, read_key
from plasmacloud.backup.ownership import find_home, read_identity, read_owner
from plasmacloud.backup.share_calls import ShareHung, on_share
from plasmacloud.base import store_keys
from plasmacloud.base.errors import ConfigError, StorageError
from plasmacloud.base.files.text_file import expand_path
from plasmacloud.client import Client, KeyValue
from plasmacloud.common.s3_protocol.accounts import S3Account, is_s3, parse_path

PLACES: Final = store_keys.BACKUP_PLACES
"""The key prefix of the `Destination` records; the ID follows."""
SECRETS: Final = store_keys.BACKUP_SECRETS
"""The key prefix of the `Secrets` records; the destination's ID follows."""
_ANSWER_S: Final = 30.0
_RESOLVE_S: Final = 5.0

T = TypeVar("T")


class NoSuchDestination(ConfigError):
    def __init__(self, name: str) -> None:
        super().__init__(
            f"the cluster has no backup destination {name!r}" if name else "the cluster has no backup destination",
            hint="see `plasma backup destination list`; add one on the Backups page, or under [backup] in server.toml",
        )


class Secrets(msgspec.Struct, frozen=True):
    key: bytes
    """Empty if the destination is unencrypted."""
    account: S3Account | None = None

    def __repr__(self) -> str:
        return "Secrets(…)"


class Destination(msgspec.Struct, frozen=True, kw_only=True):
    """A declared destination. The default one has an empty name. ``key_check`` recognizes the key."""

    name: str
    place: str
    key_file: str = ""
    s3_credentials: str = ""
    key_check: str = ""
    unencrypted: bool | msgspec.UnsetType = msgspec.UNSET
    """Set if the operator has chosen to do without a key."""
    secrets: Secrets | msgspec.UnsetType = msgspec.UNSET
    """Filled in by `read_destinations`, and never stored in this record."""

    @classmethod
    def of(cls, name: str, place: str, key_file: Path | None = None, s3_credentials: Path | None = None) -> Self:
        """Return a destination from a server's settings, with absolute paths."""
        key, credentials = (str(file.absolute()) if file else "" for file in (key_file, s3_credentials))
        place = place.rstrip("/") if "://" in place else str(Path(expand_path(place)).absolute())
        return cls(name=name, place=place, key_file=key, s3_credentials=credentials)

    def with_consent(self, unencrypted: bool) -> Self:
        """Apply the setting ``unencrypted``. A key takes precedence."""
        return msgspec.structs.replace(self, unencrypted=True) if unencrypted and not self.is_encrypted else self

    @property
    def is_encrypted(self) -> bool:
        return bool(self.key_file or self.key_check)

    @property
    def id(self) -> str:
        return hashlib.sha256(f"{self.name}={self.place}".encode()).hexdigest()[:12]

    @property
    def label(self) -> str:
        return self.name or "default"

    def open(self) -> BackupDestination:
        if self.secrets and self.secrets.account:
            return BucketDestination(self.secrets.account, parse_path(self.place))
        return open_destination(self.place, Path(self.s3_credentials) if self.s3_credentials else None)

    def read_key(self) -> bytes | None:
        """Read the key from this machine's file. Raises `ConfigError` if that is missing or holds another key."""
        key = read_key(Path(self.key_file)) if self.key_file else (self.secrets.key or None) if self.secrets else None
        if self.key_check and key is None:  # The store was restored from an unencrypted backup.
            hint = "repeat the `plasma backup destination create` that added it"
            raise ConfigError(f"the cluster lacks the key of the backup destination {self.label}", hint=hint)
        if self.key_check not in ("", key_check(key)):
            raise ConfigError(f"{self.key_file} is not the cluster's backup key", hint="copy it from another machine")
        return key


def destinations_in(view: Mapping[str, KeyValue]) -> list[Destination]:
    """Return the destinations among some records, without secrets, the most recently declared first."""
    stored = sorted((view[key] for key in view if key.startswith(PLACES)), key=lambda each: -each.mod_revision)
    return [msgspec.json.decode(each.value, type=Destination) for each in stored]


async def read_destinations(client: Client) -> list[Destination]:
    """Return the cluster's destinations with their secrets, the most recently declared first."""
    view = {each.key.decode(): each for each in await client.get(PLACES, prefix=True)}
    stored = [await _with_secrets(client, each) for each in destinations_in(view)]
    return [_with_secrets_of_place(each, stored) for each in stored]


def _with_secrets_of_place(destination: Destination, stored: Sequence[Destination]) -> Destination:
    """Give a declaration without a key file the stored key of its place, whose backups must stay encrypted."""
    added = next((each for each in stored if each.secrets and each.place == destination.place), None)
    if added is None or destination.key_file:
        return destination
    return msgspec.structs.replace(destination, key_check=added.key_check, secrets=added.secrets)


async def _with_secrets(client: Client, destination: Destination) -> Destination:
    is_added = (destination.key_check or destination.unencrypted) and not destination.key_file
    if not is_added or (stored := (await client.get(SECRETS + destination.id)).first) is None:
        return destination
    return msgspec.structs.replace(destination, secrets=msgspec.json.decode(stored.value, type=Secrets))


async def existing_home(client: Client, destination: Destination) -> BackupDestination:
    """Return the location of this cluster's backups. Raises `PlasmaError` unless the cluster has claimed it."""
    cluster = await read_identity(client)
    home = await find_home(destination.open(), cluster)
    if not cluster.id or await read_owner(home) != cluster.id:
        raise ConfigError(f"{destination.place} is not mounted, or does not hold this cluster's backups")
    return home


async def key_of_place(client: Client, home: BackupDestination) -> bytes | None:
    """Return the key with which the cluster encrypts its backups at a location, if it does. Raises `PlasmaError`."""

    async def canonical(place: str) -> str:
        return place if is_s3(place) else await on_share(Path(place), lambda: os.path.realpath(place))

    named = await canonical(str(home).removesuffix(f"/clusters/{(await read_identity(client)).id}"))
    for each in sorted(await read_destinations(client), key=lambda each: each.place != named):
        with contextlib.suppress(ShareHung, TimeoutError):  # Another destination's share may hang.
            if each.place == named or await asyncio.wait_for(canonical(each.place), _RESOLVE_S) == named:
                return each.read_key()
    return None


class Destinations:
    """The destinations as one server sees them: its ``own`` settings go before the cluster's."""

    def __init__(self, own: Sequence[Destination] = ()) -> None:
        self.own = self._declared = tuple(own)
        self._overdue: dict[str, asyncio.Task[Any]] = {}

    async def by_name(self, client: Client) -> dict[str, Destination]:
        """Return the destinations of new backups."""
        return {each.name: each for each in reversed(await self._read(client))}

    async def by_place(self, client: Client) -> dict[str, Destination]:
        """Return all destinations, including those whose name has been given to another place."""
        return {each.place: each for each in reversed(await self._read(client))}

    async def _read(self, client: Client) -> list[Destination]:
        stored = await read_destinations(client)
        self.own = tuple(_with_secrets_of_place(each, stored) for each in self._declared)
        return [*self.own, *stored]

    async def key_for_writing(self, client: Client, destination: Destination) -> bytes | None:
        """Return the key. A destination that another machine has declared must exist, or it may be a missing mount."""
        if destination not in self.own:
            await self.with_deadline(destination, lambda: existing_home(client, destination))
        return destination.read_key()

    async def with_deadline(self, destination: Destination, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a short request. A hung mount blocks its thread, so no further one begins until it has returned."""
        overdue = self._overdue.get(destination.place)
        if overdue is None or overdue.done():
            task = asyncio.create_task(work())
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
            await asyncio.wait([task], timeout=_ANSWER_S)
            if task.done():
                return task.result()
            self._overdue[destination.place] = task
        raise StorageError(f"{destination.place} has not answered for {_ANSWER_S:.0f} s")
