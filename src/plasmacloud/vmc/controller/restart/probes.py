"""Probes the keepers of absent hosts, by connecting to their console ports.

A keeper listens on that port for as long as it lives, and the kernel completes a connection even if the keeper is
frozen or starved. So a refusal suggests that the keeper has exited, and silence that the machine cannot be reached. A
firewall can fake either, which is why the restart rule needs a second witness.
"""

import asyncio
import ipaddress
import time
from collections.abc import Mapping, Sequence
from typing import Final

from plasmacloud.base.address import Address, is_loopback, parse_address
from plasmacloud.base.boot_id import boot_id
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.tasks import cancel_all
from plasmacloud.vmc.controller.restart.absences import AbsenceId
from plasmacloud.vmc.controller.restart.rule import Reply
from plasmacloud.vmc.model.records import HostRecord

_TIMEOUTS_S: Final = (0.15, 0.03)
"""A round fits into the grace period of a lease. If this process was stalled, the second wait collects the replies."""
_PAUSE_S: Final = 0.25
_FRESH_S: Final = 2.0


class KeeperProbes:
    """A `Probe`. It runs one round at a time, and only while the controller keeps asking."""

    def __init__(self) -> None:
        self._round: asyncio.Task[dict[AbsenceId, Reply]] | None = None
        self._began_s = 0.0
        self._probed: set[AbsenceId] = set()

    def __call__(self, absent: Mapping[AbsenceId, HostRecord], others: Sequence[HostRecord]) -> dict[AbsenceId, Reply]:
        if self._round is not None and not self._round.done():
            return {}
        ended, self._round, age_s = self._round, None, time.monotonic() - self._began_s
        if age_s >= _PAUSE_S or absent.keys() - self._probed:
            self._began_s, self._probed = time.monotonic(), set(absent)
            self._round = asyncio.create_task(probe_hosts(absent, others))
        return ended.result() if ended is not None and age_s < _FRESH_S else {}

    async def close(self) -> None:
        if self._round is not None:
            await cancel_all(self._round)


async def probe_hosts(absent: Mapping[AbsenceId, HostRecord], others: Sequence[HostRecord]) -> dict[AbsenceId, Reply]:
    """Probe each absent host on all its links. The ``others`` are probed too if silence could count as evidence."""
    targets = {key: _addresses(record) for key, record in absent.items()}
    needs_witnesses = any(record.links.are_redundant for record in absent.values())
    witnesses = [address for record in others for address in _addresses(record)[:1]] if needs_witnesses else []
    tasks = {it: asyncio.create_task(_connect(it)) for it in dict.fromkeys(sum(targets.values(), witnesses))}
    try:
        for timeout_s in _TIMEOUTS_S if tasks else ():
            await asyncio.wait(tasks.values(), timeout=timeout_s)
        replies = {address: task.result() if task.done() else Reply.SILENT for address, task in tasks.items()}
    finally:
        await cancel_all(*tasks.values())
    is_witnessed = bool(witnesses) and all(replies[each] is not Reply.SILENT for each in witnesses)
    return {
        key: _combine({it: replies[it] for it in addresses}, absent[key], is_witnessed)
        for key, addresses in targets.items()
    }


def _combine(replies: Mapping[Address, Reply], record: HostRecord, is_witnessed: bool) -> Reply:
    """Judge the replies from a host's addresses. The keeper listens on its console address only."""
    if any(reply is Reply.REFUSES and address == parse_address(record.console) for address, reply in replies.items()):
        return Reply.REFUSES
    if any(each is not Reply.SILENT for each in replies.values()):
        return Reply.ANSWERS
    return Reply.SILENT_ALONE if replies and is_witnessed else Reply.SILENT


def _addresses(record: HostRecord) -> list[Address]:
    """Return the keeper's address, and its port on the other links, except those that would be another machine."""
    try:
        console = parse_address(record.console)
    except ConfigError:
        return []
    hosts = dict.fromkeys((console.host, *record.links.addresses))
    return [Address(each, console.port) for each in hosts if not _is_this_machine(each) or record.boot_id == boot_id()]


def _is_this_machine(host: str) -> bool:
    try:
        return is_loopback(host) or ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return False


async def _connect(address: Address) -> Reply:
    try:
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *address)
    except ConnectionRefusedError:
        return Reply.REFUSES
    except (OSError, UnicodeError):
        return Reply.SILENT
    transport.close()
    return Reply.ANSWERS
