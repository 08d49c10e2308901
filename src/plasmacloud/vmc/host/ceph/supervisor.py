"""Keeps one `pool_process` running for each Ceph pool, and runs one for each candidate that is to be checked."""

import asyncio
import sys
import time
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.logging import get_logger
from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.base.tasks import cancel_all
from plasmacloud.client import Client
from plasmacloud.vmc.host.config import AgentConfig
from plasmacloud.vmc.host.keeper.agent_process import Restarts
from plasmacloud.vmc.model.ceph_pools import CEPH_CANDIDATES, CEPH_POOLS
from plasmacloud.vmc.storage.shared.ceph.pool_files import CONFIG, pool_directory

_POLL_S: Final = 0.5

log = get_logger("agent")


async def supervise_pools(config: AgentConfig, client: Client, listen: str) -> None:
    """Run until cancelled. Raises `ClientError` if the initial read of the store fails."""
    tasks: dict[tuple[str, int], asyncio.Task[None]] = {}  # by the key and the revision of a definition
    try:
        async with client.mirror([CEPH_POOLS]) as mirror:
            while True:
                revision, wanted = mirror.revision, {(key, it.mod_revision) for key, it in mirror.view.items()}
                for key, version in tasks.keys() - wanted:
                    await cancel_all(tasks.pop((key, version)))
                    if key not in mirror.view and not key.startswith(CEPH_CANDIDATES):
                        directory = pool_directory(Path(config.host.data_dir), key.removeprefix(CEPH_POOLS))
                        await asyncio.to_thread((directory / CONFIG).unlink, missing_ok=True)
                for key, version in wanted - tasks.keys():
                    tasks[key, version] = asyncio.create_task(_keep_running(config, key, listen))
                await mirror.changed(revision)
    finally:
        await cancel_all(*tasks.values())


async def _keep_running(config: AgentConfig, key: str, listen: str) -> None:
    argv = [sys.executable, "-m", f"{__package__}.pool_process", msgspec.json.encode(config).decode(), key, listen]
    log_path = Path(config.host.data_dir, "ceph.log")
    process = ManagedProcess("the server of a Ceph pool", argv, log_path=log_path, pass_fds=[config.log_fd])
    restarts = Restarts()
    try:
        while True:
            started_s = time.monotonic()
            try:
                process.start()
                while process.running:  # noqa: ASYNC110 - a child process has no event to wait for
                    await asyncio.sleep(_POLL_S)
                if process.returncode == 0 and key.startswith(CEPH_CANDIDATES):
                    return
                problem = f"exit status {process.returncode}; see {log_path}"
            except (ProcessError, OSError) as error:
                problem = str(error)
            pool = key.removeprefix(CEPH_POOLS)
            log.warning("the server of a Ceph pool is not running; restarting it", pool=pool, problem=problem)
            await asyncio.sleep(restarts.after(time.monotonic() - started_s))
    finally:
        await process.stop_async()
