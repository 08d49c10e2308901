"""The keeper: parent of this host's QEMU processes, and holder of the host's lease.

It is a single non-blocking loop. On every wakeup it first asks `LeaseGuard` whether guests must be paused or frozen,
and only then handles QEMU events, requests and the agent. So a host that resumes after a freeze pauses its guests
before anything else. Blocking work happens elsewhere: the lease, grants and file writes in threads (`lease_holder`,
`grant_holder`, `log_relay`), and all complex logic in the agent.
"""

import contextlib
import math
import selectors
import signal
import socket
from collections.abc import Iterator, Mapping

import msgspec

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.logging import get_logger
from plasmacloud.base.process import ManagedProcess, ProcessError
from plasmacloud.base.signals import stopping_signals
from plasmacloud.client.leases import boottime_s
from plasmacloud.vmc.host import protocol
from plasmacloud.vmc.host.data_dir import DataDir
from plasmacloud.vmc.host.keeper.agent_process import AgentProcess
from plasmacloud.vmc.host.keeper.grant_holder import GrantHolder
from plasmacloud.vmc.host.keeper.guest_process import Guest, Isolation
from plasmacloud.vmc.host.keeper.handover import REPLACES, Handover, HandoverState, complete_handover
from plasmacloud.vmc.host.keeper.isolated_shutdown import IsolatedShutdowns
from plasmacloud.vmc.host.keeper.last_run import LastRun
from plasmacloud.vmc.host.keeper.lease_guard import LeaseGuard, has_time
from plasmacloud.vmc.host.keeper.lease_holder import LeaseHolder
from plasmacloud.vmc.host.keeper.line_socket import Disconnected, LineSocket
from plasmacloud.vmc.host.keeper.log_relay import LogRelay
from plasmacloud.vmc.host.keeper.priority import BOOT_S, rank_as_guest
from plasmacloud.vmc.host.keeper.stop_deadline import StopDeadline
from plasmacloud.vmc.host.protocol import GuestState

_TICK_S = 0.1
"""The longest sleep. Kernel timers stop while the machine is suspended, and another thread holds the lease."""
_MAX_CLIENTS = 8
_FINAL_READS = 64  # reads from the monitor of a QEMU: as much as a socket holds
_STEADY_S = 5.0
"""A guest with a failed disk is resumed repeatedly; it is logged as running once it has run this long."""
_DISK_RETRY_S = 1.0
_LAST_OUTPUT_S = 2.0
"""How long the report of a guest's exit waits for its last output to reach the log files."""
_LAST_OUTPUT_POLL_S = 0.005
_EMPTY_HOST_WAIT_S = 5.0
"""How long a host without guests waits for its lease, in order to announce its stop."""
_AGENT_ENDS_WITHIN_S = 2.0
_LEASE_RETURNS_WITHIN_S = 3.0

log = get_logger("keeper")


class Keeper:
    """The keeper's main loop. ``initial`` is its initial state, with any guests of the previous version.

    Call `run` on the main thread, which must not exit.
    """

    def __init__(
        self,
        *,
        initial: HandoverState,
        data_dir: DataDir,
        guard: LeaseGuard,
        lease: LeaseHolder,
        grants: GrantHolder,
        agent: ManagedProcess,
        logs: LogRelay,
        last_run: LastRun | None = None,
    ) -> None:
        self._last_run = last_run
        self._initial = initial
        self._data_dir = data_dir
        self._guard = guard
        self._lease = lease
        self._grants = grants
        self._agent_process = agent
        self._agent = AgentProcess(agent, boottime_s())
        self._logs = logs
        self._exiting: dict[Guest, float] = {}  # guests whose process has exited, and when to report that at the latest
        self._handover = Handover(data_dir, self._leave, self._drop_all, logs)
        self._guests: dict[str, Guest] = {}
        self._clients: set[LineSocket] = set()
        self._selector = selectors.DefaultSelector()
        self._said = b""  # the last view
        self._answers: list[tuple[LineSocket, protocol.Answer]] = []  # answers to this iteration's requests
        self._deadline = StopDeadline(initial.config.stop_within_s)
        self._isolated = IsolatedShutdowns(guard, grants, self._thaw)
        self._had_lease_s = -math.inf
        self._stops = 0  # number of stop signals received

    def run(self) -> None:
        """Run until a stop signal arrives and the host is drained. A second signal kills the guests."""
        with self._listen(), self._signals():
            self._lease.start()
            self._grants.start()
            self._inherit()
            woke_s = boottime_s()
            while not (self._stops and self._advance_stop(woke_s)):
                now_s = self._turn()
                self._supervise_agent(now_s, now_s - woke_s)
                if not self._stops:
                    self._handover.tick(now_s)
                self._note_run(now_s)
                woke_s = now_s
            self._exit()

    def _note_run(self, now_s: float, *, has_stopped: bool = False) -> None:
        if self._last_run is not None and self._guard.epoch:  # Until the first lease, the previous gap continues.
            self._last_run.tick(now_s, has_stopped=has_stopped)

    def _turn(self) -> float:
        """Run one loop iteration and return its wakeup time."""
        tick_s = _LAST_OUTPUT_POLL_S if self._exiting else _TICK_S
        sleep_s = min([tick_s, *(at_s - boottime_s() for at_s in self._times())])
        ready = self._selector.select(max(0.0, sleep_s))
        now_s = boottime_s()
        self._guard_guests(now_s)
        for key, _ in ready:
            try:
                key.data(now_s)
            except Exception:  # all guests would end with this process
                log.error("internal error in the keeper", exc_info=True)
        self._kill_superseded()
        self._logs.discard_overflow()
        for guest, until_s in tuple(self._exiting.items()):
            if now_s >= until_s or guest.log_files.isdisjoint(self._logs.pipes.values()):
                self._report_exit(guest)
        for guest in self._guests.values():
            guest.tick(now_s)
            guest.query_run_state(now_s)
            self._log_state(guest, now_s)
        self._tell_all()
        return now_s

    def _times(self) -> list[float]:
        return [self._guard.wake_at(), *(guest.wake_at() for guest in self._guests.values())]

    def _guard_guests(self, now_s: float) -> None:
        could_run = self._guard.may_run
        held = self._grants.held
        grants = {vm: held[guest.instance] for vm, guest in self._guests.items() if guest.instance in held}
        due = self._guard.check(now_s, self._lease.held, grants)
        self._had_lease_s = now_s if self._guard.may_run else self._had_lease_s
        for vm in due.pause:
            self._guests[vm].pause(for_lease=True)
        for vm in due.freeze:
            self._guests[vm].freeze()
            self._guests[vm].changed_s = now_s
        if could_run and not self._guard.may_run and not self._lease.given_back:
            paused, granted = ",".join(due.pause), ",".join(vm for vm in self._guard.on_grants if vm not in due.pause)
            if granted:
                log.warning("the store is unavailable; guests keep running on grants", guests=granted, paused=paused)
            else:
                log.warning("the host's lease may expire; pausing all guests", paused=paused)
        elif due.pause:
            log.warning("pausing guests that have neither a lease nor grants", guests=",".join(due.pause))
        if due.freeze:
            log.warning("guests that did not pause in time were frozen", guests=",".join(due.freeze))
        if self._guard.may_run and not could_run:
            log.info("the lease is valid; guests may run", epoch=self._guard.epoch)
        self._use_grants(now_s, grants)

    def _use_grants(self, now_s: float, grants: Mapping[str, float]) -> None:
        """Ask for grants while the lease is in doubt, and without a lease, resume the guests that have them."""
        asking = self._alive() if self._guard.wants_grants(now_s) else ()
        self._grants.want({guest.instance: guest.grant_servers for guest in asking if guest.grant_servers})
        if self._guard.may_run:
            return
        for vm, until_s in grants.items():
            guest = self._guests[vm]
            if not (guest.waits_for_grants and has_time(until_s, now_s)):
                continue
            if guest.frozen:
                self._thaw(guest)
            elif guest.state is GuestState.PAUSED or now_s >= guest.changed_s + _DISK_RETRY_S:
                self._let_run(guest)

    def _kill_superseded(self) -> None:
        watch, guests = self._lease.generations, self._alive()
        watch.guests = tuple(guest.instance for guest in guests)
        for guest in guests:
            if guest.instance in watch.superseded and not guest.view().killed:
                log.info("killing a guest that must not run on this host", vm=guest.vm, generation=guest.generation)
                guest.kill(ordered=True)

    def _thaw(self, guest: Guest) -> None:
        if guest.frozen and guest.may_execute:
            self._guard.set_running(guest.vm)  # until QEMU confirms the pause
        guest.thaw()

    def _supervise_agent(self, now_s: float, gap_s: float) -> None:
        if self._lease.name_taken and self._guard.epoch == 0:
            raise ConfigError(
                "another live host has this name",
                hint="choose a unique name with --name; see `plasma host list`",
            )
        happened = self._agent.tick(now_s, gap_s)
        if happened:
            log.warning(happened)

    # QEMU

    def _hear_guest(self, guest: Guest, now_s: float) -> None:
        if guest.monitor.fileno() < 0:
            return
        before, could_execute, was_ready, resets = guest.state, guest.may_execute, guest.ready, guest.resets
        try:
            guest.hear(now_s)
        except Disconnected:  # QEMU is exiting; `_on_exit` follows
            self._close_monitor(guest)
        has_resumed = guest.state is GuestState.RUNNING is not before or (guest.may_execute and not could_execute)
        if has_resumed and guest.isolation is not Isolation.RESUMED:
            self._guard.set_running(guest.vm)
        elif could_execute and not guest.may_execute:
            self._guard.set_stopped(guest.vm)
        if guest.ready and not was_ready and not guest.arrives:
            if self._refusal(guest.epoch):
                guest.state = GuestState.PAUSED  # the lease was lost meanwhile; the agent decides
            else:
                self._let_run(guest)
        if guest.resets != resets:
            log.info("guest: rebooted", vm=guest.vm, generation=guest.generation)
        if guest.state is not before:
            guest.changed_s = now_s

    def _log_state(self, guest: Guest, now_s: float) -> None:
        """Log a change of the guest's state. `_report_exit` logs its exit."""
        if guest.state in (guest.mentioned, GuestState.ENDED):
            return
        since_s = now_s - guest.changed_s
        again = guest.mentioned is GuestState.BLOCKED and guest.state is GuestState.RUNNING
        if again and since_s < _STEADY_S:
            return
        guest.mentioned = guest.state
        more = {"since_s": round(since_s, 1)} if again else {}
        log.info(f"guest: {guest.state.value}", vm=guest.vm, generation=guest.generation, **more)

    def _close_monitor(self, guest: Guest) -> None:
        if guest.monitor.fileno() >= 0:
            self._selector.unregister(guest.monitor)
            guest.monitor.close()

    def _let_run(self, guest: Guest) -> None:
        self._guard.set_running(guest.vm)
        guest.run()

    def _on_exit(self, guest: Guest, now_s: float) -> None:
        for _ in range(_FINAL_READS):
            self._hear_guest(guest, now_s)
        self._close_monitor(guest)
        self._selector.unregister(guest.exit_fd)
        self._exiting[guest] = now_s + _LAST_OUTPUT_S

    def _report_exit(self, guest: Guest) -> None:
        del self._exiting[guest]
        self._guard.set_stopped(guest.vm)
        guest.ended()
        view = guest.view()
        log.info(
            "guest: ended",
            vm=guest.vm,
            generation=guest.generation,
            status=view.exit_code,
            cause=view.cause or "unknown",
        )

    # Requests

    def _accept(self, server: socket.socket) -> None:
        try:
            connection, _ = server.accept()
        except OSError:
            return
        if len(self._clients) >= _MAX_CLIENTS:
            connection.close()
            return
        client = LineSocket(connection, max_line_bytes=protocol.MAX_REQUEST_BYTES)
        self._clients.add(client)
        self._selector.register(client, selectors.EVENT_READ, lambda now_s: self._hear_client(client, now_s))
        self._tell(client, self._said)

    def _hear_client(self, client: LineSocket, now_s: float) -> None:
        try:
            lines = client.receive()
        except Disconnected:
            self._drop(client)
            return
        for line in lines:
            try:
                order = protocol.decode_request(line)
            except msgspec.MsgspecError as error:
                log.warning("invalid request on the keeper's socket", problem=str(error))
                self._drop(client)
                return
            self._agent.heard(now_s)
            if isinstance(order, protocol.GetView):
                self._tell(client, self._said)
            refused = self._handle_request(order, now_s)
            self._answers.append((client, protocol.Answer(id=order.id, refused=refused)))

    def _tell(self, client: LineSocket, line: bytes) -> None:
        try:
            client.send(line)
        except Disconnected:
            self._drop(client)

    def _tell_all(self) -> None:
        """Broadcast the view if it has changed, then send the answers, so that the view already shows their effects."""
        on_grants, (outage_revision, outage_ended_s) = self._guard.on_grants, self._lease.outage
        view = protocol.View(
            incarnation=self._initial.incarnation,
            epoch=self._guard.epoch,
            may_run=self._guard.may_run,
            since_s=self._guard.since_s,
            lease_lost=self._guard.epoch > 0 and not self._guard.may_run and self._lease.lost,
            regained_s=self._guard.regained_s,
            outage_revision=outage_revision,
            outage_ended_s=outage_ended_s,
            lease_ttl_s=self._lease.ttl_s,
            wanted_ttl_s=self._lease.wanted_ttl_s,
            stopping=self._deadline.has_begun,
            guests=tuple(guest.view(on_grants=vm in on_grants) for vm, guest in self._guests.items()),
        )
        said = protocol.encode(view)
        if said != self._said:
            self._said = said
            for client in tuple(self._clients):
                self._tell(client, said)
        answers, self._answers = self._answers, []
        for client, answer in answers:
            self._tell(client, protocol.encode(answer))
        for client in tuple(self._clients):
            if client.wants_to_write:  # a slow reader
                self._tell(client, b"")

    def _drop(self, client: LineSocket) -> None:
        if client in self._clients:
            self._clients.remove(client)
            self._selector.unregister(client)
            client.close()

    def _handle_request(self, order: protocol.KeeperRequest, now_s: float) -> str:
        """Carry out a request. Return the reason if it is refused, otherwise ""."""
        if isinstance(order, protocol.GetView):
            return ""
        if isinstance(order, protocol.SetLease):
            self._lease.wanted_ttl_s = order.ttl_s
            return ""
        if isinstance(order, protocol.PostponeStop):
            self._deadline.postpone(now_s, order.by_s)
            return ""
        guest = self._guests.get(order.vm)
        if isinstance(order, protocol.Start):
            return self._start(order, guest)
        if guest is None or guest.generation != order.generation:
            return f"generation {order.generation} of {order.vm} is not on this host"
        alive = guest.state is not GuestState.ENDED
        match order:
            case protocol.Forget():
                if alive:
                    return f"{order.vm} has not ended"
                guest.forget()
                del self._guests[order.vm]
            case _ if not alive:
                return f"{order.vm} has ended"
            case protocol.Resume() | protocol.Confirm() if guest.isolation is not Isolation.NONE:
                return f"{order.vm} is shutting down without its network"
            case protocol.Pause():
                guest.pause()
            case protocol.Resume():
                if refused := self._refusal(order.epoch):
                    return refused
                self._guard.confirm(guest.vm)
                self._let_run(guest)
            case protocol.Confirm():
                if refused := self._refusal(order.epoch):
                    return refused
                self._guard.confirm(guest.vm)
                self._thaw(guest)
            case protocol.UseGrants():
                guest.grant_servers, guest.should_run = order.servers, order.resume
                guest.stop_timeout_s = order.stop_timeout_s
            case protocol.DisconnectDisk():
                guest.disconnect_disk(order.keep)
            case protocol.PowerDown():
                is_stopping = self._deadline.has_begun
                attempt = 0 if is_stopping else order.attempt
                guest.power_down(now_s, order.within_s, attempt=attempt, awaits_resume=is_stopping)
            case protocol.End(if_silent=True):
                guest.kill_if_silent()
            case protocol.End():
                guest.kill(ordered=True)
        return ""

    def _refusal(self, epoch: int) -> str:
        """Return why a guest may not run on a decision made in ``epoch``, or "" if it may."""
        if not self._guard.may_run:
            return "the host has no lease"
        if epoch != self._guard.epoch:
            return f"the request is from epoch {epoch}, but the current epoch is {self._guard.epoch}"
        return ""

    def _start(self, order: protocol.Start, there: Guest | None) -> str:
        if self._deadline.has_passed(boottime_s()):
            return "the host is being stopped"
        if refused := self._refusal(order.epoch):
            return refused
        if there is not None and there.state is not GuestState.ENDED:
            return f"generation {there.generation} of {order.vm} is still running"
        if there is not None and there.generation >= order.generation and there.uuid == order.uuid:
            return f"generation {there.generation} of {order.vm} has ended, and only a newer one may start"
        try:
            guest = Guest.start(order, self._data_dir, self._initial.lock, self._logs)
        except ProcessError as error:
            return str(error)
        booting = sum(it.state is GuestState.STARTING or boottime_s() < it.changed_s + BOOT_S for it in self._alive())
        rank_as_guest(guest.process.pid, self._initial.accelerator, booting)
        if there is not None:
            there.forget()
        self._follow(guest)
        return ""

    def _follow(self, guest: Guest) -> None:
        self._guests[guest.vm] = guest
        if guest.exit_fd >= 0:
            self._selector.register(guest.exit_fd, selectors.EVENT_READ, lambda now_s: self._on_exit(guest, now_s))
        if guest.monitor.fileno() >= 0:
            self._selector.register(guest.monitor, selectors.EVENT_READ, lambda now_s: self._hear_guest(guest, now_s))

    # Handover between versions

    def _inherit(self) -> None:
        for kept in self._initial.guests:
            guest = Guest.inherit(kept, self._data_dir)
            self._follow(guest)
            for _ in range(_FINAL_READS):  # it may have been paused meanwhile
                self._hear_guest(guest, boottime_s())
        if self._initial.lease is not None:
            self._guard_guests(boottime_s())
            complete_handover(self._initial)
            self._logs.adopt(self._initial.logs)
            log.info("the new keeper version has taken over", guests=len(self._guests))

    def _leave(self) -> HandoverState | None:
        """Return the state to hand over, or None if the lease does not cover all guests or one cannot be paused now."""
        lease = self._lease.held
        busy = any(it.monitor.wants_to_write or it.frozen or it.may_resume_itself for it in self._alive())
        if lease is None or not self._guard.may_run or self._guard.on_grants or busy:
            return None
        return msgspec.structs.replace(
            self._initial,
            lease=lease,
            epoch=self._guard.epoch,
            since_s=self._guard.since_s,
            running=tuple(vm for vm in self._guard.running if self._guests.get(vm) not in self._exiting),
            guests=tuple(guest.keep() for guest in self._guests.values()),
            agent_pid=self._agent_process.pid if self._agent_process.running else 0,
        )

    def _drop_all(self) -> None:
        """Disconnect all clients. The agent then exits and is restarted, instead of taking silence for a hang."""
        for client in tuple(self._clients):
            self._drop(client)

    # Startup and shutdown

    @contextlib.contextmanager
    def _listen(self) -> Iterator[None]:
        with socket.socket(socket.AF_UNIX) as server:
            (self._data_dir.path / "keeper.sock").unlink(missing_ok=True)  # left by the previous version
            server.bind(self._data_dir.socket_path("keeper.sock"))
            server.listen()
            server.setblocking(False)
            self._selector.register(server, selectors.EVENT_READ, lambda _: self._accept(server))
            yield

    @contextlib.contextmanager
    def _signals(self) -> Iterator[None]:
        """Handle the stop and upgrade signals for the duration of the block."""
        awake, wake = socket.socketpair()
        with awake, wake:
            awake.setblocking(False)
            wake.setblocking(False)
            signal.set_wakeup_fd(wake.fileno(), warn_on_full_buffer=False)
            signals = (*stopping_signals(), REPLACES)
            for number in signals:
                signal.signal(number, self._on_signal)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, signals)  # blocked since the handover
            self._selector.register(awake, selectors.EVENT_READ, lambda _: awake.recv(64))
            try:
                yield
            finally:
                signal.set_wakeup_fd(-1)

    def _on_signal(self, number: int, _frame: object) -> None:
        if number == REPLACES:
            self._handover.ask()
        elif number != signal.SIGHUP or not self._stops:  # a closing terminal may send SIGHUP twice
            self._stops += 1

    def _advance_stop(self, now_s: float) -> bool:
        """Enforce the deadline of the stop, and return whether the keeper may exit."""
        if not self._deadline.has_begun:
            log.info("stopping", guests=len(self._alive()))
            self._deadline.begin(now_s, self._had_lease_s)
        is_forced = self._stops > 1 or self._deadline.is_exhausted(now_s)
        for guest in self._alive():
            within_s = self._deadline.shutdown_due_s(now_s, guest.stop_timeout_s)
            if is_forced:
                guest.stop_with_host(now_s, 0.0)
                guest.kill(ordered=True)
            elif within_s is not None and guest.stop_with_host(now_s, within_s):
                log.warning("guest was not drained in time; shutting it down", vm=guest.vm, timeout_s=round(within_s))
        if self._deadline.has_passed(now_s):
            self._isolated.advance(self._alive(), now_s, lambda guest: self._deadline.timeout_s(guest.stop_timeout_s))
        is_offline = now_s > self._had_lease_s + _EMPTY_HOST_WAIT_S
        return not self._alive() and (is_forced or self._deadline.has_passed(now_s) or is_offline)

    def _exit(self) -> None:
        """End the agent and release the lease."""
        self._deadline.postpone(boottime_s(), 0.0)
        self._end_agent()
        self._lease.give_back()
        deadline_s = boottime_s() + _LEASE_RETURNS_WITHIN_S
        while not self._lease.gone and boottime_s() < deadline_s:
            self._turn()
        self._note_run(boottime_s(), has_stopped=True)
        self._data_dir.worker.call(lambda: None)  # Seed disks, which hold secrets, are still being removed.
        log.info("stopped")

    def _end_agent(self) -> None:
        with contextlib.suppress(ProcessError):  # it has ended already
            self._agent_process.signal(signal.SIGTERM)
        deadline_s = boottime_s() + _AGENT_ENDS_WITHIN_S
        while self._agent_process.running and boottime_s() < deadline_s and self._stops == 1:
            self._turn()
        with contextlib.suppress(ProcessError):  # it cannot even be killed; it dies with this process
            self._agent_process.kill()

    def _alive(self) -> list[Guest]:
        return [guest for guest in self._guests.values() if guest.state is not GuestState.ENDED]
