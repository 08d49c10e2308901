"""Parse the output of ovsdb-server(1)'s ``cluster/status`` command."""

import re
from typing import NamedTuple


class RaftStatus(NamedTuple):
    """The Raft status of a database server.

    ``leader``: the leader's Raft address, or empty if unknown. ``log``: changes with each write. ``servers``: pairs of
    server ID prefix and address.
    """

    leads: bool = False
    leader: str = ""
    term: str = ""
    log: str = ""
    servers: tuple[tuple[str, str], ...] = ()
    state: str = "no answer"


def parse_status(text: str) -> RaftStatus:
    """Parse the output of ``cluster/status``."""
    said = dict(re.findall(r"^([A-Z][\w ]*): (.*)$", text, re.MULTILINE))
    servers = tuple(re.findall(r"^\s+\S+ \((\w+) at (\S+)\)", text, re.MULTILINE))
    if (status := said.get("Status", "unknown")) != "cluster member":
        return RaftStatus(state="no quorum" if status.startswith("disconnected") else status)
    leads = said["Role"] == "leader"
    leader = said["Address"] if leads else dict(servers).get(said["Leader"], "")
    return RaftStatus(leads, leader, said["Term"], said["Log"], servers, said["Role"] if leader else "electing")
