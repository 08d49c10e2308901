"""Verify a store backup by a test restore: start a single-member cluster from it, and check its revision.

Backups contain secrets, so the member listens on loopback only and requires a client certificate made for this test.
"""

import asyncio
import contextlib
import secrets
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from plasmacloud.backup.plasma_command import PLASMA, CommandFailed, environment, run_plasma_json
from plasmacloud.base import pki
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client import Client, ClientError

_START_S: Final = 60.0
_BYTES_PER_S: Final = 10_000_000
"""The slowest restore rate that is tolerated. It scales the timeout with the size of the backup."""
_POLL_S: Final = 0.1
_MEMBER: Final = "trial"


async def try_restore(snapshot: Path, size_bytes: int, revision: int, scratch: Path) -> None:
    """Test-restore a snapshot in ``scratch``, which needs three times its size. Raises `PlasmaError` or `OSError`."""
    async with temporary_store(snapshot, size_bytes, revision, scratch):
        pass


@contextlib.asynccontextmanager
async def temporary_store(snapshot: Path, size_bytes: int, revision: int, scratch: Path) -> AsyncIterator[Client]:
    """Test-restore a snapshot like `try_restore`, and yield a client of that store, logged in as its root user."""
    timeout_s = _START_S + size_bytes / _BYTES_PER_S
    client_port, peer_port = free_ports(2)
    data, token = scratch / "data", f"trial-{secrets.token_hex(8)}"
    peer = f"127.0.0.1:{peer_port}"
    place = ["--name", _MEMBER, "--data-dir", str(data), "--listen-peer", peer, "--cluster-token", token]
    await run_plasma_json(["chainfire", "snapshot", "restore", str(snapshot), *place], timeout_s)
    certificates = scratch / "pki"
    pki.init_authority(certificates, days=2)
    pki.issue(certificates, _MEMBER, ["127.0.0.1"], days=1)
    pki.issue(certificates, "root", days=1, client_only=True)
    endpoint = f"127.0.0.1:{client_port}"
    member = ManagedProcess(
        "the test-restore member",
        [
            *PLASMA, "chainfire", "serve", *place, "--initial-cluster", f"{_MEMBER}={peer}",
            "--listen-client", endpoint, "--tls", str(certificates), "--client-auth", "--quota-backend-bytes", "none",
        ],
        log_path=scratch / "log",
        env=environment(),
    )  # fmt: skip
    member.start()
    try:
        tls = ClientTls(TlsFiles.of(certificates, "root"))
        async with Client([endpoint], timeout=5.0, tls=tls) as client:
            await _compare(client, endpoint, member, revision, timeout_s)
        async with Client([endpoint], timeout=timeout_s, tls=tls) as client:
            yield client
    finally:
        await member.stop_async()


async def _compare(client: Client, endpoint: str, member: ManagedProcess, revision: int, timeout_s: float) -> None:
    """Wait until the member leads its cluster, at which point it has applied everything, and check its revision."""
    deadline = time.monotonic() + timeout_s
    problem = "it does not answer"
    while time.monotonic() < deadline:
        if not member.running:
            lines = member.log_path.read_text(errors="replace").strip().splitlines() or [""]
            raise CommandFailed(f"{member.name} exited: {lines[-1][:500]}")
        try:
            status = await client.status(endpoint)
        except ClientError as error:
            problem = str(error)
        else:
            if status.is_leader:
                if status.header.revision < revision:
                    raise CommandFailed(f"restored to revision {status.header.revision}, expected {revision}")
                return
            problem = "it has not become the leader"
        await asyncio.sleep(_POLL_S)
    raise CommandFailed(f"{member.name} was not ready after {timeout_s:.0f} s: {problem}")
