"""The TLS credentials of OVN in a closed cluster.

OVN's programs accept every certificate of the CA that they trust, so the cluster's CA would admit people and former
machines too. They therefore share one certificate from a CA of its own, whose key is discarded. It is kept in the
store, which only current machines can read, and is replaced when a machine leaves.
"""

import asyncio
import hashlib
import shutil
import tempfile
import time
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from plasmacloud.base import pki, store_keys
from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.files.durable_file import write_durably
from plasmacloud.base.logging import get_logger
from plasmacloud.base.store_keys import CLOSED, MACHINES
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client, ClientError, KeyValue, RangeResult, Txn, get, mod_revision, put
from plasmacloud.control.record_rewrite import rewrite

CREDENTIALS: Final = store_keys.OVN_CREDENTIALS
"""This key is outside the prefixes that the API shows to users."""

_NAME: Final = "ovn"
_DAYS: Final = 36_000
_LOOK_S: Final = 2.0
_REVOKED_S: Final = 15.0
"""How long the store's members get to shut out a machine that has left, before there is a new key to read."""

log = get_logger("network")


class Credentials(msgspec.Struct, frozen=True):
    """PEM texts, and the machines that may have read them, each identified by the revision at which it joined."""

    authority: str
    certificate: str
    key: str
    readers: frozenset[int] = frozenset()

    def __repr__(self) -> str:
        return "Credentials()"

    def write_to(self, directory: Path) -> TlsFiles:
        """Write the files into an existing, private directory. Raises `OSError`."""
        files = TlsFiles.of(directory, _NAME)
        for file, text in (
            (files.authority, self.authority),
            (files.certificate, self.certificate),
            (files.key, self.key),
        ):
            assert file is not None
            write_durably(file, text.encode())
        return files


class _Stored(NamedTuple):
    closed: bool
    machines: frozenset[int]
    credentials: Credentials | None
    record: KeyValue | None


async def read_credentials(client: Client) -> Credentials | None:
    """Return the credentials that OVN uses, or None if it uses the machines' certificates. Raises `ClientError`."""
    return (await _read(client)).credentials


async def _read(client: Client) -> _Stored:
    answer = await client.txn(Txn().then(get(CLOSED), get(MACHINES, prefix=True), get(CREDENTIALS)))
    closed, machines, found = (list(each) for each in answer.responses if isinstance(each, RangeResult))
    credentials = decode_or_none(found[0], Credentials) if found else None
    joined = frozenset(machine.create_revision for machine in machines)
    return _Stored(bool(closed), joined, credentials, found[0] if found else None)


def _new_credentials() -> Credentials:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        pki.init_authority(directory, name="PlasmaCloud OVN", days=_DAYS + 1)
        pki.issue(directory, _NAME, ["ovn.invalid"], days=_DAYS)
        return Credentials(
            authority=(directory / "ca.crt").read_text(),
            certificate=(directory / f"{_NAME}.crt").read_text(),
            key=(directory / f"{_NAME}.key").read_text(),
        )


class HostCredentials:
    """Follows the store, and keeps a copy below ``directory`` for a start during a store outage.

    ``machine`` is the certificate for a cluster that is not closed. Each version of the credentials has its own paths,
    so a change also changes the command lines of OVN's programs, which restarts them.
    """

    def __init__(self, client: Client, directory: Path, machine: TlsFiles) -> None:
        self._client = client
        self._directory = directory / "tls"
        self._outdated_s: float | None = None  # when it was noticed that a reader has left
        copies = sorted(self._directory.glob(f"*/{_NAME}.key"), key=lambda key: key.stat().st_mtime_ns)
        self.files = TlsFiles.of(copies[-1].parent, _NAME) if copies else machine

    async def update(self) -> None:
        """Bring the store and ``files`` up to date, unless the store is unavailable. Raises `ConfigError`."""
        try:
            stored = await _read(self._client)
            if stored.closed and (wanted := self._wanted(stored)) != stored.credentials:
                write = put(CREDENTIALS, rewrite(stored.record, wanted))
                revision = stored.record.mod_revision if stored.record else 0
                await self._client.txn(Txn().when(mod_revision(CREDENTIALS) == revision).then(write))
                stored = await _read(self._client)
        except ClientError as error:
            log.debug("cannot read the credentials of OVN", problem=str(error))
            return
        if stored.credentials is not None:
            self.files = self._keep(stored.credentials)

    async def changed(self) -> None:
        """Return when ``files`` has changed. Raises `ConfigError`."""
        before = self.files
        while self.files == before:
            await asyncio.sleep(_LOOK_S)
            await self.update()
        log.info("restarting OVN's programs with new credentials")

    def _wanted(self, stored: _Stored) -> Credentials:
        now = stored.credentials
        if now is None or now.readers <= stored.machines:
            self._outdated_s = None
        elif self._outdated_s is None:
            self._outdated_s = time.monotonic()
        if now is None or (self._outdated_s is not None and time.monotonic() >= self._outdated_s + _REVOKED_S):
            now, self._outdated_s = _new_credentials(), None
        return msgspec.structs.replace(now, readers=now.readers | stored.machines)

    def _keep(self, credentials: Credentials) -> TlsFiles:
        directory = self._directory / hashlib.sha256(credentials.certificate.encode()).hexdigest()[:16]
        if (files := TlsFiles.of(directory, _NAME)) == self.files:
            return files
        with reported_as(ConfigError, f"cannot write to {directory}"):
            self._directory.mkdir(mode=0o700, exist_ok=True)
            directory.mkdir(exist_ok=True)
            credentials.write_to(directory)  # The key comes last, so a copy that has one is complete.
            for other in set(self._directory.iterdir()) - {directory}:
                shutil.rmtree(other)
        return files
