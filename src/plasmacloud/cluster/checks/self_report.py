"""What a machine sees of itself. Any process of root can find it out, even if `plasma server` has stopped."""

from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import msgspec

from plasmacloud.base.network_links import Link, read_links
from plasmacloud.base.tls import TlsFiles
from plasmacloud.cluster.conditions import check_certificate
from plasmacloud.cluster.links.interfaces import is_local
from plasmacloud.cluster.links.model import LinkReport
from plasmacloud.cluster.links.service import read_addresses
from plasmacloud.cluster.space_check import role_directories
from plasmacloud.cluster.supervisor.halt import Stage, read_halt
from plasmacloud.cluster.supervisor.keeper_view import ask_keeper
from plasmacloud.cluster.supervisor.machine_state import MachineState, read_state, running_supervisor
from plasmacloud.cluster.supervisor.policy import RoleProblem, RoleState
from plasmacloud.common.network_model.interfaces import address_on
from plasmacloud.control.conditions import Condition

_STOPPED: Final = "is up, but its service `plasma server` is not running"
ROUTE: Final = "/v1/self-report"
NOT_RUNNING: Final = Condition(kind="server", message=_STOPPED, command="systemctl start plasma", down=True)
_KEEPER_S: Final = 1.0


class SelfReport(msgspec.Struct, frozen=True, kw_only=True):
    """A machine's problems, the findings of its link probes, and its number of guests by state. None is unknown."""

    conditions: tuple[Condition, ...] = ()
    links: LinkReport | None = None
    guests: dict[str, int] | None = None


async def report_on_self(name: str, run_dir: Path, tls: TlsFiles | None) -> SelfReport:
    """Examine this machine's NICs, certificate, roles and guests. The machine API adds its probes and drives."""
    state = read_state(run_dir)
    conditions = [*_check_nics(list(read_addresses(run_dir).get(name, {}).values())), *_check_roles(run_dir, state)]
    if tls is not None and tls.certificate is not None:
        conditions += check_certificate(tls.certificate, datetime.now(UTC))
    return SelfReport(conditions=tuple(conditions), guests=await _count_guests(state) if state else None)


def _check_nics(addresses: Sequence[str]) -> Iterator[Condition]:
    links = read_links() if addresses else []
    for address in addresses:
        problems = [link_problem(link, links) for link in links if address_on(link.name) == address]
        for problem in filter(None, problems if is_local(address) else ["no interface has that address"]):
            message = f"has lost its network link for {address}: {problem}"
            yield Condition(kind="carrier", subject=address, message=message, command="ip -brief link", down=True)


def link_problem(link: Link, links: Sequence[Link]) -> str:
    """Return why an interface is cut off, or "". The ports of guests keep a bridge's own carrier up."""
    if not link.up:
        return f"the interface {link.name} is administratively down"
    ports = [it for it in links if it.master == link.number and it.kind != "tun"]
    below = [it for it in ports if it.kind != "veth"] or ports
    below += [it for it in links if it.number == link.parent and link.kind == "vlan"]
    if not below:
        return "" if link.carrier else f"there is no carrier on {link.name}"
    problems = [link_problem(it, links) for it in below]
    return ", and ".join(problems) if all(problems) else ""


def _check_roles(run_dir: Path, state: MachineState | None) -> Iterator[Condition]:
    """Yield the roles that are stopped or hung. Without a quorum, a role that is merely unready is not at fault."""
    if state is None or not running_supervisor(run_dir):
        yield NOT_RUNNING
    elif read_halt(run_dir, state.supervisor).stage is not Stage.RUNNING:
        yield Condition(kind="halt", message="was shut down with the cluster", command="plasma cluster start")
    else:
        for role in state.roles:
            if role.state is RoleState.ENDED or role.problem_kind == RoleProblem.UNRESPONSIVE:
                message = f"has a problem with its {role.name} role: {role.problem}"
                yield Condition(kind="role", subject=role.name, message=message)


async def _count_guests(state: MachineState) -> dict[str, int] | None:
    for directory in role_directories(state, ["host"]):
        view = await ask_keeper(directory, _KEEPER_S)
        return None if view is None else dict(Counter(guest.state.value for guest in view.guests))
    return {}
