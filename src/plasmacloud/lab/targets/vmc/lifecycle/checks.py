"""The checks of `vm-lifecycle`. They are pure functions of its evidence."""

from collections.abc import Iterator, Sequence

from plasmacloud.guests import ticker
from plasmacloud.lab.targets.vmc.lifecycle.observations import BootSeen, CommandSeen, DiskSeen, Restore
from plasmacloud.verify.checks import Check, Verdict


def check_boots(boots: Sequence[BootSeen], restores: Sequence[Restore]) -> Check:
    """Check that each boot found every acknowledged tick, or the moment of its snapshot, on all disks alike."""
    measured = f"{len(boots)} boots, {len(restores)} of them after a rollback or clone"
    threshold = "no acknowledged tick lost; all disks at one moment"
    check = Check.of("data-at-boot", _boot_findings(boots, restores), measured, threshold)
    return check.needs(any(boot.last_tick for boot in boots), bad=Verdict.VOID)


def lost_ticks(boots: Sequence[BootSeen], restores: Sequence[Restore]) -> int:
    """Return how many acknowledged ticks the following boots did not find."""
    return sum(max(0, wanted.least - min(_ticks(boot), default=0)) for boot, wanted in _expected(boots, restores))


def _boot_findings(boots: Sequence[BootSeen], restores: Sequence[Restore]) -> Iterator[str]:
    for boot, wanted in _expected(boots, restores):
        ticks, where = _ticks(boot), f"trial {boot.trial}: {boot.vm}"
        if len(ticks) < wanted.used_disks:
            yield f"{where} found data on {len(ticks)} of {wanted.used_disks} disks"
        if min(ticks, default=0) < wanted.least:
            yield f"{where} found tick {min(ticks, default=0)}, but tick {wanted.least} was acknowledged"
        if wanted.most and max(ticks, default=0) > wanted.most:
            yield f"{where} found tick {max(ticks)}, but its snapshot was taken before tick {wanted.most}"
        if ticks and max(ticks) - min(ticks) > 1:
            yield f"{where} found its disks at different moments: ticks {ticks}"
    for restore in restores:
        if sum(boot.vm == restore.vm for boot in boots) <= restore.boot_index:
            yield f"{restore.vm} did not boot after its rollback or clone"


def _expected(boots: Sequence[BootSeen], restores: Sequence[Restore]) -> Iterator[tuple[BootSeen, Restore]]:
    """Yield each boot with what it must find, which by default follows from the VM's previous boot."""
    given = {(restore.vm, restore.boot_index): restore for restore in restores}
    following: dict[str, Restore] = {}
    for boot in boots:
        default = following.get(boot.vm, Restore(boot.vm, 0, 0, 0, 0))
        yield boot, given.get((boot.vm, default.boot_index), default)
        least = boot.last_tick or min(_ticks(boot), default=0)
        used = len(boot.found) if boot.last_tick else len(_ticks(boot))
        following[boot.vm] = Restore(boot.vm, default.boot_index + 1, least, 0, used)


def _ticks(boot: BootSeen) -> list[int]:
    return [tick for _, tick in boot.found if tick]


def disk_flaws(data: bytes, acknowledged: int, first_tick: int) -> tuple[str, ...]:
    """Describe what is wrong with a disk that has been written from ``first_tick`` to at least ``acknowledged``."""
    log = ticker.read_log(data)
    if log.state is None:
        return ("it has no ticks",)
    unwritten = {f"tick {number} is missing" for number in range(max(0, first_tick - ticker.RING_SECTORS), first_tick)}
    flaws = [flaw for flaw in ticker.find_flaws(log, [ticker.Tick(acknowledged, 0)]) if flaw not in unwritten]
    last = int.from_bytes(data[-ticker.SECTOR_BYTES :][4:8], "little")
    if last - log.state.counter not in (0, 1):
        flaws.append(f"its last sector has tick {last}, but its state has tick {log.state.counter}")
    return tuple(flaws)


def check_disks(disks: Sequence[DiskSeen]) -> Check:
    """Check the size and the contents of each disk after each trial."""
    findings = []
    for disk in disks:
        where = f"trial {disk.trial}: the disk {disk.disk} of {disk.vm}"
        if disk.size_bytes != disk.wanted_bytes or not disk.guest_sees_it:
            findings.append(f"{where} does not have {disk.wanted_bytes} bytes in both the export and the guest")
        findings += [f"{where}: {flaw}" for flaw in disk.flaws]
    measured = f"{len(disks)} exports"
    return Check.of("disk-contents", findings, measured, "the right size, and no flaw").needs(disks, bad=Verdict.VOID)


def check_commands(commands: Sequence[CommandSeen]) -> Check:
    """Check that every command succeeded, including those during which a machine lost power."""
    findings = [f"trial {each.trial}: {each.transcript}" for each in commands if each.status]
    measured = f"{len(commands)} commands, {sum(each.interrupted for each in commands)} of them during a power cut"
    return Check.of("commands", findings, measured, "all succeed")
