"""Obtains the built-in image ``linux`` for a storage server: from the cache, or by building it in a child process."""

import asyncio
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from plasmacloud.base.files.scratch import scratch_root
from plasmacloud.base.process import ManagedProcess
from plasmacloud.guests import linux
from plasmacloud.vmc.storage.shared.images.formats import ImageError

_POLL_S: Final = 0.2
_RETRY_S: Final = 60.0
"""The server retries a failed disk every few seconds, which is too often to ask a package mirror."""

_last_failure: dict[str, float] = {}
"""The reason of the most recent failed build, and when the next attempt is due."""


async def obtain_linux_image(progress: Callable[[str], None]) -> Path:
    """Return the cached image, after building it if necessary. Raises `ImageError`."""
    if image := linux.cached_image():
        return image
    for reason, retry_at in _last_failure.items():
        if time.monotonic() < retry_at:
            raise ImageError(reason)
    reason = await _build(progress)
    if image := linux.cached_image():
        return image
    _last_failure.clear()
    _last_failure[reason] = time.monotonic() + _RETRY_S
    raise ImageError(reason)


async def _build(progress: Callable[[str], None]) -> str:
    """Return the builder's last line. Unlike a thread, a process can be stopped when the VM is deleted."""
    with tempfile.NamedTemporaryFile(prefix="plasma-build-", dir=scratch_root()) as file:
        log = Path(file.name)
        process = ManagedProcess("image builder", [sys.executable, "-m", linux.__name__], log_path=log)
        process.start()
        try:
            while process.running:  # Each step of the builder has its own deadline.
                steps = [line for line in _lines(log) if line.startswith("building")]
                progress(steps[-1] if steps else "building the Linux guest")
                await asyncio.sleep(_POLL_S)
        finally:
            await process.stop_async()
        lines = _lines(log)
    if lines and (process.returncode or 0) > 0:
        return lines[-1]
    return f"the Linux guest cannot be built: the builder ended with status {process.returncode}"


def _lines(log: Path) -> list[str]:
    return log.read_text(errors="replace").splitlines()
