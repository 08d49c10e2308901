"""Remembers the identities of data directories in the store. See `plasmacloud.base.files.identity`."""

import asyncio
import os
from pathlib import Path
from typing import Final

from plasmacloud.base.files.identity import claim
from plasmacloud.base.logging import get_logger
from plasmacloud.client import Client, ClientError

_RETRY_S: Final = 0.2

log = get_logger("directories")


def identity_key(prefix: str, machine: str, directory: Path) -> bytes:
    """Return the key under which the identity of a machine's directory is remembered."""
    return f"{prefix}{machine}:".encode() + os.fsencode(os.path.abspath(directory))


async def claim_in_store(client: Client, prefix: str, machine: str, directory: Path, *, what: str) -> str:
    """Check a directory against the identity that the store remembers, and return its identity.

    ``machine`` is any name of this machine that survives a reboot and is not stored in the directory. Waits until the
    store answers or the caller cancels. Raises `WrongDirectoryError` or `ConfigError`.
    """
    key, waiting = identity_key(prefix, machine, directory), False
    while True:
        try:
            found = (await client.get(key)).first
            known = "" if found is None else found.value.decode()
            identity = await asyncio.to_thread(claim, directory, known, what=what)
            if identity != known:
                await client.put(key, identity)
        except ClientError as error:
            if not waiting:
                log.warning("waiting for the store to verify a directory", directory=str(directory), error=str(error))
            waiting = True
            await asyncio.sleep(_RETRY_S)
        else:
            return identity
