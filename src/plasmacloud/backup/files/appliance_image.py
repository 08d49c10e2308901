"""Builds libguestfs's appliance from the installed packages, and caches it until they change."""

import asyncio
import fcntl
import glob
import os
import shutil
from pathlib import Path
from typing import Final, NamedTuple

from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.base.process import ManagedProcess
from plasmacloud.vmc.host.qemu import accelerator
from plasmacloud.vmc.qemu_programs import TOOL_USER, find_qemu
from plasmacloud.vmc.sandbox import can_become

_RECIPES: Final = ("/usr/lib/x86_64-linux-gnu/guestfs/supermin.d", "/usr/lib64/guestfs/supermin.d")
_KERNELS: Final = ("/boot/vmlinuz-*", "/lib/modules/*/vmlinuz")
_BUILD_S: Final = 600.0


class ApplianceImage(NamedTuple):
    directory: Path
    accelerator: str


def find_recipe() -> str:
    """Return the directory that describes the appliance. Raises `ConfigError` if a package is missing."""
    recipe = next(filter(os.path.isdir, _RECIPES), None)
    if recipe is None or shutil.which("supermin") is None:
        hint = "on Debian: apt-get install --no-install-recommends libguestfs0"
        raise ConfigError(f"reading files from a backup needs libguestfs on {os.uname().nodename}", hint=hint)
    if not any(os.access(kernel, os.R_OK) for pattern in _KERNELS for kernel in glob.glob(pattern)):
        hint = "on Debian: apt-get install linux-image-cloud-amd64; on Ubuntu, only root may read the kernel"
        raise ConfigError(f"libguestfs needs a readable kernel in /boot on {os.uname().nodename}", hint=hint)
    return recipe


def _cache() -> Path:
    """Root's appliance runs as another user, who cannot enter root's home directory."""
    if can_become(TOOL_USER):
        return Path("/var/cache/plasma-appliance")
    return Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")).absolute() / "plasmacloud/appliance"


def _prepare(cache: Path) -> None:
    cache.mkdir(parents=True, exist_ok=True)
    cache.chmod(0o755)
    with (cache / "lock").open("a") as lock:
        try:
            fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError):  # supermin is running.
            return
        (cache / "supermin.log").unlink(missing_ok=True)
        for unfinished in list(cache.glob("image.*")):  # Each interrupted build leaves hundreds of megabytes.
            shutil.rmtree(unfinished, ignore_errors=True)


async def ensure_appliance() -> ApplianceImage:
    """Return the appliance, after building it if it is missing or outdated. Raises `PlasmaError`."""
    recipe, cache = find_recipe(), _cache()
    image, log = cache / "image", cache / "supermin.log"
    with reported_as(ConfigError, f"cannot build the appliance in {cache}", hint="it needs 500 MB of free space"):
        await asyncio.to_thread(_prepare, cache)
        options = ["--build", "--if-newer", "--lock", str(cache / "lock"), "--copy-kernel", "--format", "ext2"]
        environment = {"PATH": f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"}
        argv = ["sh", "-c", 'umask 022 && exec supermin "$@"', "sh", *options, recipe, "-o", str(image)]
        if await ManagedProcess("supermin", argv, log_path=log, env=environment).run(_BUILD_S):
            raise OSError(0, " ".join((await asyncio.to_thread(log.read_text, errors="replace")).split())[-500:])
        # The copied kernel keeps its old time, for which supermin would build the appliance again on every call.
        await asyncio.to_thread(os.utime, image / "kernel")
        await asyncio.to_thread((image / "README.fixed").touch)  # With this file, libguestfs builds none itself.
        chosen = os.environ.get(accelerator.VARIABLE, "")
        tested = await asyncio.to_thread(
            lambda: accelerator.find_accelerator(find_qemu(), cache / "accelerator", chosen)
        )
    return ApplianceImage(image, tested)
