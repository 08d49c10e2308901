"""What ``cluster/status`` of ovsdb-server(1) says."""

import re
from typing import NamedTuple


class RaftStatus(NamedTuple):
    """``leader``: its Raft address; empty if none is known. ``log``: changes with each write. ``servers``: their
    addresses, by the beginning of their ids."""

    leads: bool = False
    leader: str = ""
    term: str = ""
    log: str = ""
    servers: tuple[tuple[str, str], ...] = ()
    state: str = "no answer"


def parse_status(text: str) -> RaftStatus:
    """Pure."""
    said = dict(re.findall(r"^([A-Z][\w ]*): (.*)$", text, re.MULTILINE))
    servers = tuple(re.findall(r"^\s+\S+ \((\w+) at (\S+)\)", text, re.MULTILINE))
    if (status := said.get("Status", "unknown")) != "cluster member":
        return RaftStatus(state="no quorum" if status.startswith("disconnected") else status)
    leads = said["Role"] == "leader"
    leader = said["Address"] if leads else dict(servers).get(said["Leader"], "")
    return RaftStatus(leads, leader, said["Term"], said["Log"], servers, said["Role"] if leader else "electing")
