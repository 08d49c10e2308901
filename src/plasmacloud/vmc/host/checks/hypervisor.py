"""Checks that QEMU starts and that KVM is available. Guests that are already running depend on neither."""

import fcntl
import subprocess
from collections.abc import Callable, Set
from typing import Final

from plasmacloud.control.conditions import Condition, Effect
from plasmacloud.vmc.qemu_programs import Qemu, file_versions

_KVM_GET_API_VERSION: Final = 0xAE00
_LIBRARY_CACHE: Final = "/etc/ld.so.cache"
_START_S: Final = 20.0


class QemuCheck:
    """Runs ``qemu --version`` after QEMU or the libraries have changed, after a failed start, and while it fails.

    ``failed_starts`` returns the guests that have exited without ever running.
    """

    def __init__(self, qemu: Qemu, failed_starts: Callable[[], Set[object]]) -> None:
        self._qemu = qemu
        self._failed_starts = failed_starts
        self._files = self._file_versions()
        self._known_failures: Set[object] = frozenset()
        self._problem = ""

    def __call__(self) -> list[Condition]:
        files, failures = self._file_versions(), self._failed_starts()
        if self._problem or files != self._files or failures - self._known_failures:
            try:
                self._problem = self._run()
                self._files, self._known_failures = files, failures
            except subprocess.TimeoutExpired:
                pass  # The host may merely be overloaded. The next call tries again.
        message = f"cannot start QEMU: {self._qemu.system} fails with {self._problem}"
        broken = Condition(kind="qemu", message=message, effect=Effect.MIGRATE, blocks_starts=True)
        return [broken] if self._problem else []

    def _file_versions(self) -> object:
        return file_versions((self._qemu.system, _LIBRARY_CACHE))

    def _run(self) -> str:
        try:
            result = subprocess.run(
                [self._qemu.system, "--version"],
                capture_output=True,
                env=self._qemu.full_environment(),
                timeout=_START_S,
                check=False,
            )
        except OSError as error:
            return repr(error.strerror)
        first_line = result.stderr.decode(errors="replace").strip().partition("\n")[0][:200]
        return "" if result.returncode == 0 else repr(first_line) if first_line else f"status {result.returncode}"


def check_kvm(device: str = "/dev/kvm") -> list[Condition]:
    """Check the KVM device of a host that runs its guests with KVM."""
    try:
        with open(device, "r+b", buffering=0) as kvm:
            fcntl.ioctl(kvm, _KVM_GET_API_VERSION)
    except OSError as error:
        message = f"can no longer use KVM: {device}: {error.strerror}"
        return [Condition(kind="kvm", message=message, effect=Effect.MIGRATE, blocks_starts=True)]
    return []
