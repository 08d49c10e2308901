"""Injects the faults of a schedule and reverts each one when its duration has elapsed."""

import errno
import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from plasmacloud.chainfire.state.cluster_version import FIRST, NEWEST
from plasmacloud.sim.cluster import Cluster
from plasmacloud.sim.faults.background_writes import change_in_background, write_in_background
from plasmacloud.sim.faults.data_loss import DataLossFaults
from plasmacloud.sim.faults.space_exhaustion import SpaceFaults
from plasmacloud.sim.node import Node
from plasmacloud.sim.options import FaultKind
from plasmacloud.sim.runtime.clock import NS_PER_S
from plasmacloud.sim.runtime.disk import SECTOR_BYTES
from plasmacloud.sim.schedule import Fault, is_short

Link = tuple[str, str]
_LOOK_NS = NS_PER_S // 1000
_START_STEPS = 30  # disk operations in a normal start
_INSTALL_STEPS = 60  # disk operations in a start that first installs a snapshot
_DECIDED_STEPS = 6  # directory changes after the decision to install


class Injector:
    """Runs a fault schedule against a cluster."""

    def __init__(self, cluster: Cluster, schedule: Sequence[Fault]) -> None:
        self._cluster = cluster
        self._schedule = schedule
        self._open = True
        self._undo: dict[int, Callable[[], None]] = {}  # the function that reverts each active fault
        shortages = SpaceFaults(cluster, self._victim, self._happened)
        losses = DataLossFaults(cluster, self._victim, self._happened, lambda: self._open)
        self._acts: dict[FaultKind, Callable[[Fault], Callable[[], None] | None]] = {
            FaultKind.KILL: partial(self._end, power_lost=False),
            FaultKind.POWER: partial(self._end, power_lost=True),
            FaultKind.POWER_ALL: self._power_all,
            FaultKind.RESTART: self._restart,
            FaultKind.PAUSE: self._pause,
            FaultKind.PARTITION: self._partition,
            FaultKind.ONE_WAY: self._one_way,
            FaultKind.SLOW_LINK: self._slow_link,
            FaultKind.CUT: self._cut,
            FaultKind.SILENT_DROP: self._dark,
            FaultKind.SLOW_DISK: self._slow_disk,
            FaultKind.FULL_DISK: shortages.full_disk,
            FaultKind.FULL_DISKS: shortages.full_disks,
            FaultKind.FAILED_SYNC: partial(self._fail_disk, operation="sync"),
            FaultKind.FAILED_READ: partial(self._fail_disk, operation="read"),
            FaultKind.CORRUPT: losses.corrupt,
            FaultKind.MISDIRECT: losses.misdirect,
            FaultKind.CLOCK_JUMP: self._clock_jump,
            FaultKind.TRANSFER: self._transfer,
            FaultKind.JOIN: self._join,
            FaultKind.LEAVE: self._leave,
            FaultKind.WIPE: losses.wipe,
            FaultKind.AMNESIA: losses.amnesia,
            FaultKind.FALSE_START: self._false_start,
            FaultKind.TORN_WRITE: self._tear,
            FaultKind.AMBUSH: self._ambush,
            FaultKind.ISOLATE_EACH_LEADER: self._isolate_each_leader,
            FaultKind.REPLACE: self._replace,
            FaultKind.PARTITION_AFTER_RECONFIG: self._partition_after_reconfig,
            FaultKind.SET_BACK: losses.set_back,
            FaultKind.KILL_LEADER_AFTER_COMMIT: self._kill_leader_after_commit,
            FaultKind.UPGRADE: self._upgrade,
            FaultKind.ALTER: self._alter,
            FaultKind.QUOTA: shortages.quota,
        }

    def start(self) -> None:
        """Schedule all faults."""
        world = self._cluster.world
        for number, fault in enumerate(self._schedule):
            world.at(round(fault.at_s * NS_PER_S), None, self._happen, number, fault)

    def stop(self) -> None:
        """Revert all active faults and cancel those that have not begun."""
        self._open = False
        for number in list(self._undo):
            self._take_back(number)

    def _happen(self, number: int, fault: Fault) -> None:
        if not self._open or not self._cluster.nodes:
            return
        undo = self._acts[fault.kind](fault)
        if undo is not None:
            self._undo[number] = undo
            self._cluster.world.after(round(fault.for_s * NS_PER_S), self._take_back, number)

    def _take_back(self, number: int) -> None:
        undo = self._undo.pop(number, None)
        if undo is not None:
            undo()

    # Target selection

    def _victim(self, fault: Fault) -> Node:
        """Select the leader one time in three, and otherwise any intact node."""
        leader = self._cluster.leader()
        if leader is not None and fault.pick % 3 == 0:
            return leader
        nodes = self._cluster.intact() or list(self._cluster.nodes.values())
        return nodes[fault.pick // 3 % len(nodes)]

    def _links(self, fault: Fault) -> list[Link]:
        """Return the directed links from one side of a partition to the other.

        The bits of ``pick`` assign nodes to sides. A fault about as short as an election instead selects the leader's
        outgoing links, so that its messages arrive during the next leader's term.
        """
        names = list(self._cluster.nodes)
        leader = self._cluster.leader()
        if leader is not None and is_short(fault):
            return [(leader.name, there) for there in names if there != leader.name]
        side = {name for position, name in enumerate(names) if fault.pick >> position % 16 & 1}
        if not side or len(side) == len(names):
            side = {self._victim(fault).name}
        return [(here, there) for here in names for there in names if here in side and there not in side]

    def _happened(self, fault: Fault, who: str) -> None:
        self._cluster.trace.count(fault.kind.value)
        self._cluster.trace.note(who, fault.kind.value)

    # Processes

    def _end(self, fault: Fault, *, power_lost: bool) -> Callable[[], None] | None:
        node = self._victim(fault)
        if not node.running:
            return None
        self._happened(fault, node.name)
        self._cluster.kill(node, power_lost=power_lost)
        return partial(self._cluster.start, node)

    def _ambush(self, fault: Fault) -> Callable[[], None] | None:
        """Crash a node at the worst moment: just after it has voted, or in the middle of a disk operation."""
        node, cluster = self._victim(fault), self._cluster
        process = node.process
        if process is None:
            return None
        waits = True

        def strike() -> None:
            nonlocal waits
            if waits and node.process is process:
                waits = False
                self._happened(fault, node.name)
                cluster.kill(node, power_lost=power_lost)
                cluster.restart_later(node, 0.1 + fault.amount)

        def undo() -> None:
            nonlocal waits
            waits = False

        # If only the process dies, the next one reads the data that was written but not synced.
        power_lost = not fault.pick & 1 or bool(fault.pick & 2)
        if fault.pick & 1:
            share = fault.amount
            process.job_runner.on_begin = lambda takes_s: cluster.world.after(round(takes_s * share * NS_PER_S), strike)
        else:
            cluster.observer.on_vote[node.member_id] = lambda: cluster.world.after(0, strike)
        return undo

    def _tear(self, fault: Fault) -> Callable[[], None] | None:
        """Cut the power during the next log write, so that only some of its sectors reach the disk."""
        node, cluster = self._victim(fault), self._cluster
        if node.process is None:
            return None
        disk = node.disk

        def torn() -> None:
            self._happened(fault, node.name)
            cluster.world.after(0, strike, node.process)

        def strike(process: object) -> None:
            if node.process is process:
                cluster.kill(node, power_lost=True)
                cluster.restart_later(node, 0.1 + fault.amount)

        def undo() -> None:
            if disk.on_log_write is torn:
                disk.on_log_write = None

        disk.on_log_write, disk.least_torn_bytes = torn, (fault.pick & 1) * 2 * SECTOR_BYTES
        return undo

    def _false_start(self, fault: Fault) -> None:
        """Kill a member and crash it again during startup, or crash it while it installs its next snapshot."""
        node = self._victim(fault)
        if node.process is None:
            return
        self._happened(fault, node.name)
        if fault.pick & 1:
            behind_start = _START_STEPS // 2 + round((_INSTALL_STEPS - _START_STEPS // 2) * fault.amount)
            node.disk.false_install = -1 - fault.pick // 4 % _DECIDED_STEPS if fault.pick & 2 else behind_start
        else:
            self._cluster.kill(node, power_lost=bool(fault.pick & 2))
            node.start(false_start=round(_START_STEPS * fault.amount))

    def _upgrade(self, fault: Fault) -> None:
        """Restart a member with the newer release or, one time in four while still allowed, with the older one."""
        cluster = self._cluster
        upgrades, intact = cluster.upgrades, cluster.intact()
        back = not fault.pick % 4 and upgrades.version < NEWEST
        nodes = [node for node in intact if (node.config.tuning.newest_version == NEWEST) == back]
        if not nodes:
            return
        node = nodes[fault.pick // 4 % len(nodes)]
        self._happened(fault, f"{node.name} {'back' if back else 'up'}")
        upgrades.install(node, FIRST if back else NEWEST)
        if fault.pick & 0x100 and node.member is not None and not node.paused:
            node.leave()
        elif node.running:
            cluster.kill(node, power_lost=False)
            cluster.restart_later(node, 0.1 + fault.amount)

    def _power_all(self, fault: Fault) -> Callable[[], None]:
        self._happened(fault, "all")
        nodes = [node for node in self._cluster.nodes.values() if node.running]
        for node in nodes:
            self._cluster.kill(node, power_lost=True)

        def restart() -> None:
            for node in nodes:
                self._cluster.start(node)

        return restart

    def _restart(self, fault: Fault) -> None:
        node = self._victim(fault)
        if node.member is not None and not node.paused:
            self._happened(fault, node.name)
            node.leave()

    def _pause(self, fault: Fault) -> Callable[[], None] | None:
        node = self._victim(fault)
        process = node.process
        if process is None:
            return None
        self._happened(fault, node.name)
        node.pause()
        if fault.pick & 2:  # on resuming, the node receives messages from two leaders at once
            away_s = fault.for_s * fault.amount
            self._cluster.world.after(round(away_s * NS_PER_S), self._hand_over)
            if fault.pick & 4:  # or from one leader in two terms
                back_s = away_s + (fault.for_s - away_s) / 2
                self._cluster.world.after(round(back_s * NS_PER_S), self._hand_over)
        return process.loop.resume

    # The network

    def _block(self, fault: Fault, links: list[Link]) -> Callable[[], None]:
        network = self._cluster.network
        self._happened(fault, " ".join(f"{here}>{there}" for here, there in links))
        for here, there in links:
            network.block(here, there)

        def undo() -> None:
            for here, there in links:
                network.unblock(here, there)

        return undo

    def _partition(self, fault: Fault) -> Callable[[], None]:
        links = self._links(fault)
        return self._block(fault, links + [(there, here) for here, there in links])

    def _one_way(self, fault: Fault) -> Callable[[], None]:
        return self._block(fault, self._links(fault))

    def _slow_link(self, fault: Fault) -> Callable[[], None]:
        network, links, options = self._cluster.network, self._links(fault), self._cluster.options
        self._happened(fault, str(len(links)))
        # Delay by up to three election timeouts, so that a leader's messages arrive after it has been replaced.
        factor = 1.0 + 3.0 * fault.amount**2 * options.election_timeout_s / options.network.delay_s
        for here, there in links:
            network.slow_down(here, there, factor)

        def undo() -> None:
            for here, there in links:
                network.slow_down(here, there, 1.0)

        return undo

    def _cut(self, fault: Fault) -> None:
        for here, there in self._links(fault)[:1]:
            self._happened(fault, f"{here} {there}")
            self._cluster.network.cut(here, there)

    def _dark(self, fault: Fault) -> None:
        for here, there in self._links(fault)[:1]:
            self._happened(fault, f"{here} {there}")
            self._cluster.network.darken(here, there)

    def _isolate_each_leader(self, fault: Fault) -> Callable[[], None] | None:
        """Isolate each successive leader, so that it returns with unreplicated entries while its successor is cut off.

        Half of the time the isolated leader can still reach one peer. Half of the time it is made leader again as soon
        as it returns; by then its unreplicated entries are truncated, and it must account for that.
        """
        cluster = self._cluster
        step_ns = round((2.0 + 2.0 * fault.amount) * cluster.options.election_timeout_s * NS_PER_S)
        cut: dict[str, Callable[[], None]] = {}  # by name of the isolated leader
        over = len(cluster.nodes) < 2

        def step() -> None:
            if over:
                return
            leader = cluster.leader()
            if leader is not None and cut and leader.name not in cut and fault.pick & 0x100:
                before = cluster.nodes[next(iter(cut))]
                take_back()
                self._hand_over_to(leader, before)
            elif leader is not None and leader.name not in cut:
                take_back()
                others = [name for name in cluster.nodes if name != leader.name]
                if fault.pick & 1 and len(others) > 1:
                    del others[fault.pick // 2 % len(others)]
                links = [(leader.name, other) for other in others]
                cut[leader.name] = self._block(fault, links + [(there, here) for here, there in links])
                cluster.world.after(0, change_in_background, leader)
                self._flood(leader, round(40 * fault.amount), step_ns // 2)
            cluster.world.after(step_ns, step)

        def take_back() -> None:
            for undo in cut.values():
                undo()
            cut.clear()

        def end() -> None:
            nonlocal over
            over = True
            take_back()

        step()
        return end

    def _flood(self, node: Node, writes: int, for_ns: int) -> None:
        """Submit ``writes`` background writes over ``for_ns``, each as its own log entry."""
        for number in range(writes):
            self._cluster.world.after((number + 1) * for_ns // writes, write_in_background, node, number)

    def _kill_leader_after_commit(self, fault: Fault) -> Callable[[], None] | None:
        """Cut the leader off from one follower for a few entries, and kill the leader once they are committed.

        That follower lacks the entries and may well be the first to start an election.
        """
        cluster, leader = self._cluster, self._cluster.leader()
        voters = cluster.observer.latest_conf.voters
        others = [node for node in cluster.alive() if node is not leader and node.member_id in voters]
        if leader is None or leader.paused or len(others) < 2:
            return None
        process, entries = leader.process, 1 + fault.pick // 16 % 3
        undo = self._block(fault, [(leader.name, others[fault.pick % len(others)].name)])
        goal, waits = cluster.observer.commit + entries, True
        self._flood(leader, entries, entries * NS_PER_S // 50)

        def look() -> None:
            if waits and cluster.observer.commit < goal:
                cluster.world.after(_LOOK_NS, look)
            elif waits and leader.process is process:
                cluster.kill(leader, power_lost=bool(fault.pick & 8))
                cluster.restart_later(leader, 0.3 + fault.amount)
                end()

        def end() -> None:
            nonlocal waits
            if waits:
                waits = False
                undo()

        look()
        return end

    def _partition_after_reconfig(self, fault: Fault) -> Callable[[], None]:
        """Request a membership change and partition the network while members disagree about the voter set.

        Either the leader keeps a majority made up of the newest members, or the sides are random.
        """
        cluster, key = self._cluster, object()
        timeout_ns = round(cluster.options.election_timeout_s * NS_PER_S)
        split: list[Callable[[], None]] = []
        waits = True

        def strike(_: object) -> None:
            nonlocal waits
            if waits:
                waits = False
                cluster.world.after(round(fault.amount**2 * timeout_ns), begin)

        def begin() -> None:
            if key in cluster.authority.on_conf:
                split.append(self._block(fault, self._reconfig_links(fault)))
                cluster.world.after(round((2 + fault.pick % 9) * timeout_ns), end)

        def end() -> None:
            cluster.authority.on_conf.pop(key, None)
            while split:
                split.pop()()

        cluster.authority.on_conf[key] = strike
        wish = (self._ask_to_replace, self._ask_to_replace, self._ask_to_join, self._ask_to_leave)[fault.pick // 4 % 4]
        wish(fault)
        return end

    def _reconfig_links(self, fault: Fault) -> list[Link]:
        cluster, leader = self._cluster, self._cluster.leader()
        voters = cluster.observer.latest_conf.voters
        if leader is None or not fault.pick & 1:
            links = self._links(fault)
        else:
            side = {leader.name}
            for node in reversed(cluster.nodes.values()):
                count = sum(cluster.nodes[name].member_id in voters for name in side)
                if node.member_id in voters and 2 * count <= len(voters):
                    side.add(node.name)
            links = [(here, there) for here in side for there in cluster.nodes if there not in side]
            links.sort()
        return links + [(there, here) for here, there in links]

    # Disks and clocks

    def _slow_disk(self, fault: Fault) -> Callable[[], None]:
        node = self._victim(fault)
        self._happened(fault, node.name)
        node.set_disk_factor(1.0 + 500.0 * fault.amount**3)
        return partial(node.set_disk_factor, 1.0)

    def _alter(self, fault: Fault) -> None:
        node = self._victim(fault)
        if self._cluster.tampering.alter(node):
            self._happened(fault, node.name)

    def _fail_disk(self, fault: Fault, *, operation: str) -> Callable[[], None]:
        node = self._victim(fault)
        self._happened(fault, node.name)
        node.had_disk_error = True
        left = 1 + fault.pick % 3

        def fail(what: str, path: Path) -> None:
            nonlocal left
            if what == operation and left:
                left -= 1
                self._cluster.trace.note(node.name, f"{operation} of {path.name} fails")
                raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))

        node.disk.on_step = fail

        def undo() -> None:
            if node.disk.on_step is fail:
                node.disk.on_step = None

        return undo

    def _clock_jump(self, fault: Fault) -> None:
        node = self._victim(fault)
        self._happened(fault, node.name)
        node.wall_offset_ns += round((fault.amount - 0.7) * 3600 * NS_PER_S)

    # Members

    def _transfer(self, fault: Fault) -> Callable[[], None] | None:
        """Transfer leadership. Half of the time the leader and target are partitioned; otherwise a third may pause."""
        leader, target = self._heir()
        if leader is None or target is None:
            return None
        undo = None
        if fault.pick & 1:
            undo = self._block(fault, [(leader.name, target.name), (target.name, leader.name)])
        else:
            self._happened(fault, leader.name)
            if fault.pick & 2:
                self._pause_witness(fault, leader, target)
        self._hand_over()
        return undo

    def _pause_witness(self, fault: Fault, leader: Node, target: Node) -> None:
        """Pause a third member so that it later hears from two leaders at once, or from one leader in two terms."""
        cluster = self._cluster
        others = [node for node in cluster.alive() if node not in (leader, target) and not node.paused]
        if not others:
            return
        node = others[fault.pick // 8 % len(others)]
        assert node.process is not None
        node.pause()
        write_in_background(leader, 0)
        timeout_ns = round(cluster.options.election_timeout_s * NS_PER_S)
        if fault.pick & 4:
            cluster.world.after(timeout_ns, self._hand_over)
        cluster.world.after(2 * timeout_ns, node.process.loop.resume)

    def _heir(self) -> tuple[Node | None, Node | None]:
        """Return the leader and the node to which it would transfer leadership."""
        leader = self._cluster.leader()
        if leader is None or leader.paused or leader.member is None:
            return None, None
        return leader, self._cluster.node_of(leader.member.replica.handover_target())

    def _hand_over(self) -> None:
        leader, target = self._heir()
        if self._open and leader is not None and target is not None:
            self._hand_over_to(leader, target)

    def _hand_over_to(self, leader: Node, target: Node) -> None:
        member, process, for_s = leader.member, leader.process, 2 * self._cluster.options.election_timeout_s
        if member is None or process is None:
            return
        replica = member.replica

        async def hand_over() -> None:
            if replica.is_leader and target.member_id in replica.raft.conf.voters:  # it may have been paused since
                await replica.hand_over(target.member_id, for_s)

        process.loop.enter(lambda: process.loop.create_task(hand_over()))

    def _join(self, fault: Fault) -> None:
        if self._ask_to_join(fault):
            self._happened(fault, "")

    def _ask_to_join(self, _: Fault) -> bool:
        room = len(self._cluster.observer.latest_conf.all_members()) < self._cluster.options.members + 2
        if room:
            self._cluster.operator.add_member()
        return room

    def _leave(self, fault: Fault) -> None:
        if self._ask_to_leave(fault):
            self._happened(fault, "")

    def _ask_to_leave(self, fault: Fault) -> bool:
        several = len(self._cluster.observer.latest_conf.voters) > 1
        if several:
            self._cluster.operator.remove_member(self._victim(fault))
        return several

    def _replace(self, fault: Fault) -> None:
        if self._ask_to_replace(fault):
            self._happened(fault, "")

    def _ask_to_replace(self, fault: Fault) -> bool:
        several = len(self._cluster.observer.latest_conf.voters) > 1
        if several:
            self._cluster.operator.replace_member(self._victim(fault))
        return several
