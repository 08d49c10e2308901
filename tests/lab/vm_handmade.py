"""Evidence of a lost host, written by hand: one trial, in which h1 dies with vm1, and vm2 goes on on h2.

All is well in it until a test changes something.
"""

import gzip
import struct
from pathlib import Path
from typing import Any

import msgspec

from plasmacloud.guests.ticker import DISK_BYTES, MAGIC, RING_SECTOR, RING_SECTORS, SECTOR_BYTES, STATE_SECTOR, Tick
from plasmacloud.lab.engine.plan import ScenarioPlan, Traits
from plasmacloud.lab.engine.recorder import Recorder
from plasmacloud.lab.engine.result import ScenarioResult
from plasmacloud.lab.evaluation import judge_directory
from plasmacloud.lab.targets.vmc import names
from plasmacloud.lab.targets.vmc.observations import ClusterState, GuestProcess, OldCopy, Processes, VmBefore
from plasmacloud.lab.targets.vmc.scenarios import VmHostDeath, VmHostFreeze
from plasmacloud.lab.targets.vmc.store_records import PREFIX, Change
from plasmacloud.verify.checks import Check
from plasmacloud.verify.events import (
    CaughtUp,
    FaultInjected,
    FaultProof,
    NodeThawed,
    ServiceResumed,
    TrialBegan,
    WindowClosed,
)
from plasmacloud.verify.files import encode_lines
from plasmacloud.verify.history import Op, Outcome

MS = 1_000_000
WALL = 10**18
"""Wall clock minus the lab's clock."""
FAULT_MS = 10_000
BACK_MS = 13_600
END_MS = 14_500
TICK_MS = 55


class Story:
    """What happened. ``ticks``: (ms, VM, counter, boot) as seen on the disks; ``rings``: what was kept of them."""

    def __init__(self) -> None:
        self.ticks = [(8_000 + n * TICK_MS, "vm1", 1 + n, 1) for n in range(36)]
        self.ticks += [(BACK_MS + n * TICK_MS, "vm1", 37 + n, 2) for n in range(16)]
        self.ticks += [(8_000 + n * TICK_MS, "vm2", 1 + n, 1) for n in range(118)]
        self.rings = {vm: [Tick(c, boot) for _, which, c, boot in self.ticks if which == vm] for vm in ("vm1", "vm2")}
        self.console = "boot 00000001\r\n" + "".join(f"T{n:08X}\r\n" for n in range(1, 37)) + "T000000"
        self.owners = [
            (10, "vm1", {"generation": 1, "phase": "running", "host": "h1"}),
            (11, "vm2", {"generation": 1, "phase": "running", "host": "h2"}),
            (20, "vm1", {"generation": 2, "phase": "fencing", "host": "h3"}),
            (22, "vm1", {"generation": 2, "phase": "starting", "host": "h3"}),
            (24, "vm1", {"generation": 2, "phase": "running", "host": "h3"}),
        ]
        self.exports = [
            (9, "vm1", {"generation": 1, "name": "vm1.g1"}),
            (21, "vm1", {"generation": 2, "name": "vm1.g2", "closed": ["vm1.g1"]}),
        ]
        self.move: dict[str, Any] = {
            "generation": 2,
            "cause": "host lost",
            "proof": "export",
            "detected_ns": WALL + 13_000 * MS,
            "fenced_ns": WALL + 13_100 * MS,
            "started_ns": WALL + 13_150 * MS,
        }
        self.processes = [GuestProcess("h3", 71, "vm1.g2"), GuestProcess("h2", 72, "vm2.g1")]
        self.landed = True
        self.thresholds = dict(VmHostFreeze.thresholds)
        self.scenario = VmHostDeath.name
        self.old_copy_ms: float | None = 800
        self.frozen_ms = 5_000
        self.frozen_states = "TTT"
        self.options = {"vms": "2"}
        self.primary = "h1"
        self.more_events: list[Any] = []
        self.files: dict[str, bytes] = {}

    def judge(self, directory: Path) -> ScenarioResult:
        """Write it down and have it judged."""
        plan = ScenarioPlan(
            target="vmc",
            target_version="by hand",
            traits=Traits(term_lags=False, graceful_statuses=(0,), election_timeout_ms=3000),
            scenario=self.scenario,
            trials=1,
            nodes=3,
            clients=2,
            rate_per_s=18,
            seed=1,
            thresholds=self.thresholds,
            min_traffic=30,
            options=self.options,
        )
        recorder = Recorder(directory, plan)
        self._record_events(recorder)
        for at_ms, vm, counter, boot in sorted(self.ticks, key=lambda tick: tick[0]):
            at_ns, key = at_ms * MS, f"{vm} tick {counter}"
            recorder.op(Op(1, int(vm[2:]), counter, "", key, str(boot), at_ns, at_ns, Outcome.OK, counter))
        recorder.flush()
        before = {"vm1": VmBefore("h1", 1, 1, 36, self.primary), "vm2": VmBefore("h2", 1, 1, 36, self.primary)}
        now = ClusterState(1, FAULT_MS * MS, WALL + FAULT_MS * MS, "h1", "h1", "h2", before)
        (directory / names.SITUATIONS).write_bytes(encode_lines([now]))
        looked = Processes(1, 20_000 * MS, tuple(self.processes))
        (directory / names.PROCESSES).write_bytes(encode_lines([looked]))
        if self.scenario == VmHostFreeze.name:
            old = OldCopy(1, "vm1.g1", "h1", self.old_copy_ms)
            (directory / names.OLD_COPIES).write_bytes(encode_lines([old]))
        (directory / names.RECORDS).write_bytes(encode_lines(self._changes()))
        for name in (names.DISKS, names.CONSOLES):
            (directory / name).mkdir()
        for vm, ring in self.rings.items():
            (directory / names.disk_file(1, vm)).write_bytes(gzip.compress(disk(ring)))
        (directory / names.console_file(1, "vm1", "h1")).write_text(self.console, newline="")
        for name, content in self.files.items():
            (directory / name).write_bytes(content)
        return judge_directory(directory)

    def _record_events(self, recorder: Recorder) -> None:
        for event in (
            TrialBegan(at_ns=7_000 * MS, trial=1, leader="h1", leader_member=1, term=1),
            FaultInjected(at_ns=FAULT_MS * MS, trial=1, fault=names.POWER_OFF, nodes=("h1",)),
            FaultProof(at_ns=FAULT_MS * MS, trial=1, fault=names.POWER_OFF, landed=self.landed, evidence="seen"),
            ServiceResumed(at_ns=BACK_MS * MS, trial=1, ok=True, waited_ms=3_600),
            WindowClosed(at_ns=END_MS * MS, trial=1),
            CaughtUp(at_ns=19_000 * MS, trial=1, ok=True, revision=1, waited_ms=1),
            *self.more_events,
        ):
            recorder.event(event)
        if self.scenario == VmHostFreeze.name:
            thaw = NodeThawed(
                at_ns=15_000 * MS,
                trial=1,
                node="h1",
                pid=1,
                frozen_ms=self.frozen_ms,
                states_before=self.frozen_states,
                states_after="SSR",
            )
            recorder.event(thaw)

    def _changes(self) -> list[Change]:
        found = [(revision, f"owners/{vm}", {"uuid": "u", **value}) for revision, vm, value in self.owners]
        found += [(revision, f"exports/{vm}", value) for revision, vm, value in self.exports]
        found += [(23, "reports/vm1", {"generation": 2, "host": "h3", "state": "running"})]
        found += [(24, "moves/vm1/0000000002", self.move)]
        # Told in the order of revisions; those from 20 on belong to the failover.
        return [
            Change((13_000 if revision >= 20 else 7_000) * MS + revision, revision, PREFIX + key, _raw(value))
            for revision, key, value in sorted(found, key=lambda change: change[0])
        ]


def _raw(value: object) -> msgspec.Raw:
    return msgspec.Raw(msgspec.json.encode(value))


def disk(ring: list[Tick]) -> bytes:
    """The first part of a disk with these ticks; the last one is the state."""
    content = bytearray(DISK_BYTES)
    for tick in ring:
        for sector in (RING_SECTOR + tick.counter % RING_SECTORS, STATE_SECTOR):
            words = [MAGIC, tick.counter, tick.boot, tick.bios_ticks, 0, tick.foreign]
            words[4] = words[0] ^ words[1] ^ words[2] ^ words[3] ^ words[5]
            struct.pack_into("<6I", content, sector * SECTOR_BYTES, *words)
    return bytes(content)


def check(judgement: ScenarioResult, name: str) -> Check:
    """One of its checks."""
    return next(check for check in judgement.checks if check.name == name)
