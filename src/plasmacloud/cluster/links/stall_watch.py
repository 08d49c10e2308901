"""The thread that finds this machine's stalled TCP connections, probes their peers, and resets what `stalls` selects.

It works through sock_diag(7), as ``ss --kill`` does, so it covers every role and QEMU, and needs neither the store nor
the other machine's help. Only sockets of this process's cgroup, which is that of the systemd unit, and of the guests'
cgroups count. While no TCP timer expires, it only reads a counter. During an outage, it sends one probe per tick to
each peer that is waited for.
"""

import collections
import contextlib
import errno
import functools
import os
import socket
import struct
import sys
import threading
from collections.abc import Iterator, Mapping
from typing import Final

from plasmacloud.base import netlink
from plasmacloud.base.control_groups import guest_group_ids
from plasmacloud.base.logging import get_logger
from plasmacloud.cluster.links.stalls import TICK_S, Outages, Path, Stall, service_port

_IDLE_S: Final = 0.5
_RETRY_S: Final = 5.0
_PROBE_TICKS: Final = 3
"""How long a probe may take. It ends before its SYN is repeated."""
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _SOCK_DESTROY, _INET_DIAG_CGROUP_ID = 4, 20, 21, 21
_ESTABLISHED, _LISTEN = 1, 10
_LEAST_UNANSWERED: Final = {1: 2, 4: 1}
"""By `idiag_timer`: how many retransmissions or window probes must be unanswered. An answer clears both counts."""
_REQUEST: Final = struct.Struct("=BBxxI48s")  # struct inet_diag_req_v2
_MESSAGE: Final = struct.Struct("=2xBB48sI8xI4x")  # struct inet_diag_msg: timer, retrans, id, expires, uid
_SOCKET_ID: Final = struct.Struct("!HH16s16s")  # struct inet_diag_sockid: ports and addresses
_RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)

log = get_logger("links")


class StallWatch:
    """Resets the connections that still wait in TCP's backoff when their peer answers again."""

    def __init__(self) -> None:
        self._outages = Outages()
        self._probes: collections.deque[dict[Path, socket.socket]] = collections.deque()  # by tick
        self._stopping = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._run, name="stall-watch", daemon=True).start()

    def stop(self) -> None:
        self._stopping.set()

    def _run(self) -> None:
        problem = ""
        while not self._stopping.is_set():
            try:
                self._watch()
            except Exception as error:  # noqa: BLE001  Without this thread, connections only recover later.
                if problem != (problem := str(error)):
                    log.warning("cannot reset stalled connections; they recover late after an outage", problem=problem)
                self._stopping.wait(_RETRY_S)
            finally:
                self._outages = Outages()
                self._close_probes(keep=0)

    def _watch(self) -> None:
        cgroup, expiries = _own_cgroup(), None
        while not self._stopping.wait(TICK_S if self._outages.probes else _IDLE_S):
            if expiries != (expiries := _timer_expiries()) or self._outages.probes:
                self._tick(cgroup)

    def _tick(self, cgroup: bytes | None) -> None:
        answered = {path for probes in self._probes for path, probe in probes.items() if _is_answered(probe)}
        due = self._outages.tick(_stalls(cgroup), answered)
        for stall in due:
            with contextlib.suppress(FileNotFoundError):  # Its owner has just closed it.
                netlink.request(_NETLINK_SOCK_DIAG, _SOCK_DESTROY, stall.handle)
        for peer, count in collections.Counter(stall.path.destination for stall in due).items():
            log.info("a peer answers again; reset the connections that waited for it", peer=peer, connections=count)
        for probes in self._probes:
            for path in probes.keys() - self._outages.probes.keys():
                probes.pop(path).close()
        self._close_probes(keep=_PROBE_TICKS - 1)
        self._probes.append(dict(_send_probes(self._outages.probes)))

    def _close_probes(self, keep: int) -> None:
        while len(self._probes) > keep:
            for probe in self._probes.popleft().values():
                probe.close()


def _timer_expiries() -> list[str]:
    """Return the counts of retransmission timeouts and window probes in this network namespace."""
    with open("/proc/net/netstat") as table:
        counters = dict(zip(table.readline().split(), table.readline().split(), strict=True))
    return [counters["TCPTimeouts"], counters["TCPWinProbe"]]


def _dump(family: int, state: int, local_port: int = 0) -> list[bytes]:
    query = _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << state, local_port.to_bytes(2))
    return netlink.request(_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, query, dump=True)


def _cgroup(message: bytes) -> bytes | None:
    return netlink.attributes(message[_MESSAGE.size :]).get(_INET_DIAG_CGROUP_ID)


def _own_cgroup() -> bytes | None:
    """Ask the kernel about a socket of our own, because ``/sys/fs/cgroup`` may not be mounted."""
    with socket.create_server(("127.0.0.1", 0)) as own:
        return _cgroup(_dump(socket.AF_INET, _LISTEN, own.getsockname()[1])[0])


def _stalls(cgroup: bytes | None) -> Iterator[Stall]:
    guest_groups = functools.cache(guest_group_ids)
    for family, size in ((socket.AF_INET, 4), (socket.AF_INET6, 16)):
        for message in _dump(family, _ESTABLISHED):
            timer, unanswered, identity, wait_ms, uid = _MESSAGE.unpack_from(message)
            if timer in _LEAST_UNANSWERED and unanswered >= _LEAST_UNANSWERED[timer]:
                is_guest = (owner := _cgroup(message)) != cgroup
                if is_guest and int.from_bytes(owner or b"", sys.byteorder) not in guest_groups():
                    continue
                local_port, remote_port, *addresses = _SOCKET_ID.unpack_from(identity)
                if port := service_port(local_port, remote_port, is_qemu=is_guest or uid != os.geteuid()):
                    path = Path(*(socket.inet_ntop(family, each[:size]).removeprefix("::ffff:") for each in addresses))
                    yield Stall(path, port, wait_ms / 1000, _REQUEST.pack(family, socket.IPPROTO_TCP, 0, identity))


def _send_probes(ports: Mapping[Path, int]) -> Iterator[tuple[Path, socket.socket]]:
    for path, port in ports.items():
        probe = socket.socket(socket.AF_INET6 if ":" in path.source else socket.AF_INET)
        try:
            probe.setblocking(False)
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            probe.bind((path.source, 0))
            probe.connect((path.destination, port))
        except BlockingIOError:
            yield path, probe
        except OSError:  # The route or the address has gone with the link.
            probe.close()


def _is_answered(probe: socket.socket) -> bool:
    """Return whether the peer has accepted or refused a probe. The kernel reports an error only once."""
    if error := probe.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        return error in (errno.ECONNREFUSED, errno.ECONNRESET)
    try:
        return bool(probe.getpeername())
    except OSError:
        return False
