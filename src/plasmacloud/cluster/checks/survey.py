"""Asks every machine directly what it sees. It needs neither the store nor a running role on this machine."""

import asyncio
import time
from enum import StrEnum
from typing import Final

import msgspec

from plasmacloud.base.address import Address
from plasmacloud.base.errors import PlasmaError
from plasmacloud.base.failure_timeouts import failure_timeout_s
from plasmacloud.base.reachability import is_reachable
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.cluster.checks.self_report import ROUTE, SelfReport, report_on_self
from plasmacloud.cluster.conditions import read_clock
from plasmacloud.cluster.links.model import Network
from plasmacloud.cluster.links.service import read_addresses
from plasmacloud.cluster.roles import CLUSTER_PORT
from plasmacloud.cluster.supervisor.machine_state import read_state
from plasmacloud.cluster.supervisor.readiness import ask
from plasmacloud.common.http_api.http_session import CertificateExpired, ConnectionRefused

_ANSWER_S: Final = 3.0


class Contact(StrEnum):
    """How a machine has responded."""

    ANSWERS = "answers"
    EXPIRED = "expired"  # It answers with a certificate that has expired by the local clock.
    REFUSES = "refuses"  # Its kernel answers, and nothing listens on the port of the machine API.
    SILENT = "silent"


class SurveyedMachine(msgspec.Struct, frozen=True, kw_only=True):
    """One machine's answer. ``clock_offset_s`` is how far its clock is ahead of the local one. None is unknown."""

    name: str
    contact: Contact
    clock_offset_s: float | None = None
    report: SelfReport | None = None


class Survey(msgspec.Struct, frozen=True):
    """The answers that the machine ``asker`` has collected, including its own. It is empty outside a cluster."""

    asker: str = ""
    machines: tuple[SurveyedMachine, ...] = ()
    now_s: float = 0.0


async def survey_machines(client: Client, tls: TlsFiles | None) -> Survey:
    """Survey the cluster if the client follows the endpoints file of a machine, as its roles and root's commands do."""
    file = client.endpoints_file
    if file is None or (state := read_state(file.parent)) is None:
        return Survey()
    addresses = {name: each[Network.CLUSTER] for name, each in sorted(read_addresses(file.parent).items())}
    answers = {it.name: it for it in await asyncio.gather(*(_ask(*each, tls) for each in addresses.items()))}
    own = answers[state.name].report if state.name in answers else None
    own = own or await report_on_self(state.name, file.parent, tls)
    answers[state.name] = SurveyedMachine(name=state.name, contact=Contact.ANSWERS, clock_offset_s=0.0, report=own)
    return Survey(state.name, tuple(answers.values()), time.time())


async def _ask(name: str, address: str, tls: TlsFiles | None) -> SurveyedMachine:
    if not await is_reachable(Address(address, CLUSTER_PORT)):  # Only a machine that is there gets time to answer.
        return SurveyedMachine(name=name, contact=Contact.SILENT)
    url = Address(address, CLUSTER_PORT).url_with("https" if tls else "http")
    timeout_s, contact, report = failure_timeout_s(_ANSWER_S), Contact.ANSWERS, None
    try:
        offset_s = await read_clock(url, tls, timeout_s)
    except ConnectionRefused:
        return SurveyedMachine(name=name, contact=Contact.REFUSES)
    except (PlasmaError, ValueError):
        return SurveyedMachine(name=name, contact=Contact.SILENT)
    try:
        if (answer := await ask("GET", url + ROUTE, tls, timeout_s=timeout_s)).status == 200:
            report = msgspec.json.decode(answer.body, type=SelfReport)
    except CertificateExpired:
        contact = Contact.EXPIRED
    except (PlasmaError, msgspec.MsgspecError):
        pass  # Its clock has answered, and its report is unknown.
    return SurveyedMachine(name=name, contact=contact, clock_offset_s=offset_s, report=report)
