"""A migration's allowed downtime and its early end follow the bytes that QEMU has scanned."""

import asyncio

import pytest

from plasmacloud.vmc.host.agent import migration_source
from plasmacloud.vmc.host.qemu.multifd import channel_count, multifd_options
from plasmacloud.vmc.model.records import NOT_CONVERGING, Owner, Phase
from support.virtual_time import in_virtual_time


class ScriptedQemu:
    """Sends 1 GiB/s in passes of these sizes in GiB, and raises ``dirty-sync-count`` on a timer."""

    def __init__(self, passes, throttles=()):
        self.limits, self.commands, self.number = {}, [], 0
        self._statuses = self._run(passes, dict(throttles))

    def _run(self, passes, throttles):
        sent = percent = 0
        for number, size in enumerate(passes, 1):
            self.number, percent = number, throttles.get(number, percent)
            for left in range(size, 0, -1):
                memory = {"total": passes[0] << 30, "remaining": left << 30, "page-size": 4096, "mbps": 8590}
                memory |= {"normal": sent << 17, "duplicate": sent << 17, "dirty-sync-count": sent // 5}
                yield {"status": "active", "ram": memory, "cpu-throttle-percentage": percent}
                sent += 1
        yield {"status": "completed"}

    async def migration_status(self, within_s):
        await asyncio.sleep(within_s)
        return {"status": "cancelled"} if "migrate_cancel" in self.commands else next(self._statuses)

    async def break_migration(self):
        self.commands.append("yank")

    async def execute(self, command, arguments=None):
        if command == "migrate-set-parameters":
            self.limits[self.number] = arguments["downtime-limit"]
        elif not command.startswith("query"):
            self.commands.append(command)
        return {"status": "running"}


@pytest.mark.parametrize(
    ("passes", "throttles", "limits", "aborted_in"),
    [
        ([256, 200], {}, {}, None),
        ([256, 200, 150, 100, 70, 50, 30, 20, 10, 5, 2], {}, {5: 300, 10: 2000}, None),
        ([64] * 10 + [20, 5], {3: 30, 5: 50, 7: 70, 9: 90}, {5: 300, 10: 2000}, None),
        ([64] * 50, {3: 30, 5: 99}, {5: 300}, 8),
        ([256] * 50, None, {}, 4),
        ([1] * 20, None, {5: 300}, None),
        ([1] * 50, None, {5: 300}, 32),
    ],
)
@in_virtual_time
async def test_passes_raise_the_downtime_and_futile_ones_end_the_migration(passes, throttles, limits, aborted_in):
    qemu = ScriptedQemu(passes, throttles or ())
    statuses = migration_source._follow(qemu, lambda: None, throttle=throttles is not None)
    *_, last = [status async for status in statuses]
    assert qemu.limits == limits
    if aborted_in:
        assert (qemu.number, qemu.commands) == (aborted_in, ["yank", "migrate_cancel"])
        assert last["error-desc"].startswith(NOT_CONVERGING)
    else:
        assert last == {"status": "completed"}


@pytest.mark.parametrize(("unthrottled", "channels"), [(0, 4), (2, 4), (3, 0)])
def test_an_optional_move_uses_a_single_stream(unthrottled, channels):
    owner = Owner(uuid="u", generation=1, phase=Phase.MIGRATING, next_generation=3, unthrottled_generation=unthrottled)
    assert channel_count(16, owner) == channels


def test_only_large_guests_on_qemu_10_use_multifd():
    assert multifd_options((10, 0, 2), 2048)
    assert multifd_options((10, 0, 2), 512) == multifd_options((7, 2, 22), 2048) == ()
