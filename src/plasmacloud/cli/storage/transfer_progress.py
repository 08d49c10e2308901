"""Progress lines for long transfers of images and disks."""

import time
from typing import Final

from plasmacloud.base.units import format_duration, format_size
from plasmacloud.cli.common import errors

_STEP_BYTES: Final = 1 << 30


class TransferProgress:
    """Prints progress every 10 % (every GiB if the size is unknown), at most once a second."""

    def __init__(self) -> None:
        self._told_bytes = 0
        self._began_s = self._told_s = time.monotonic()

    def tell(self, done_bytes: int, total_bytes: int) -> None:
        now_s = time.monotonic()
        if 0 <= done_bytes - self._told_bytes < (total_bytes / 10 or _STEP_BYTES) or now_s < self._told_s + 1:
            return
        self._told_bytes, self._told_s = done_bytes, now_s
        of = f" of {format_size(total_bytes)}, {done_bytes / total_bytes:.0%}" if total_bytes else ""
        errors.say(f"{format_duration(now_s - self._began_s):>8}  {format_size(done_bytes)}{of}")
