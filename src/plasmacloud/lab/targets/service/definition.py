"""What a target's file can say. `plasmacloud.lab.targets.service.target_file` reads it, and knows the mistakes.

Durations are words, such as ``5s``. A command line is a text, which is split into words as a shell does it, or a list
of words; no shell runs it unless ``shell`` says so.
"""

import shlex
from typing import Annotated, Final

import msgspec

from plasmacloud.base.units import parse_duration

CommandLine = str | list[str]
Status = Annotated[int, msgspec.Meta(ge=0, le=999)]
Port = Annotated[int, msgspec.Meta(ge=0, le=65_000)]
SHELL: Final = "/bin/sh"
MEMBER: Final = "{host}:{peer_port}"


class NodeRequest(msgspec.Struct, frozen=True, kw_only=True):
    """What one node is asked, in exactly one way: ``http`` (method and path), ``command``, ``sql`` or ``redis``.

    ``ok``: the statuses that mean yes (HTTP: 200 to 299; a command: 0). ``match``: a regular expression that the answer
    must contain, too.
    """

    http: str = ""
    body: str = ""
    headers: dict[str, str] = {}
    command: CommandLine = ""
    shell: bool = False
    redis: CommandLine = ""
    sql: str = ""
    ok: tuple[Status, ...] = ()
    match: str = ""

    @property
    def ways(self) -> list[str]:
        """Those that are given."""
        return [way for way in ("http", "command", "redis", "sql") if getattr(self, way)]


class Write(NodeRequest, frozen=True, kw_only=True):
    """``refused``: statuses that promise that nothing was written. ``repeatable``: the same write may be sent twice."""

    refused: tuple[Status, ...] = ()
    repeatable: bool = False


class LocalRead(NodeRequest, frozen=True, kw_only=True):
    """What a node has itself. ``match``: its first group is the value; without it the whole answer is. ``absent``:
    statuses that mean that the key is not there."""

    absent: tuple[Status, ...] = (404,)


class Read(LocalRead, frozen=True, kw_only=True):
    """As clients read. ``every_node``: each node answers from what it has itself. ``linearizable``: no answer is ever
    older than what had been acknowledged when it was asked for."""

    every_node: bool = True
    linearizable: bool = False


class Leader(NodeRequest, frozen=True, kw_only=True):
    """Whether a node leads. ``timeout``: after so long a silent leader is replaced. ``hands_over``: a leader that is
    told to stop sees to its successor first."""

    timeout: str = ""
    hands_over: bool = False


class Ready(NodeRequest, frozen=True, kw_only=True):
    """Whether a node serves; asked until it does, ``within`` so long after the start. Without a way to ask it is ready
    when its port accepts connections."""

    within: str = "30s"


class Setup(NodeRequest, frozen=True, kw_only=True):
    """The step that joins the nodes into a cluster. It is sent to the first node after all nodes have started.

    A failed attempt is repeated for up to ``within``. ``member`` replaces the file's ``member`` for this step.
    """

    member: str = ""
    within: str = "30s"


class Load(msgspec.Struct, frozen=True, kw_only=True):
    """Writes per second, all clients together, and how long a client waits for one."""

    rate: Annotated[int, msgspec.Meta(ge=1, le=20_000)] = 100
    timeout: str = "1s"


class Thresholds(msgspec.Struct, frozen=True, kw_only=True):
    """``outage``: the longest time without an acknowledged write around a fault. ``rejoin``: until a node that was
    restarted has everything."""

    outage: str = "5s"
    rejoin: str = "30s"


class Definition(msgspec.Struct, frozen=True, kw_only=True):
    """The whole file. ``port``: the first node's; the others have those behind it; 0: free ones. ``member``: one node
    in the lists ``{peers}`` and ``{members}``; `MEMBER` unless the file says otherwise. ``clean_exit``: exit statuses
    of a node that was told to stop. ``quorum``: nothing is acknowledged without a majority."""

    name: str
    start: CommandLine
    version: str = ""
    nodes: Annotated[int, msgspec.Meta(ge=1, le=9)] = 1
    shell: bool = False
    env: dict[str, str] = {}
    port: Port = 0
    member: str = ""
    clean_exit: tuple[int, ...] = (0, -15, 143)
    quorum: bool = False
    python: str = ""
    """A class that writes and reads, in place of the sections: ``client.py:Client``."""
    database: str = ""
    """Where ``sql`` goes: ``postgres://USER@{host}:{port}/NAME``."""
    setup: str | Setup = ""
    """As a section, the step that runs once. As a string, the statement that creates a table which ``sql`` misses."""
    io_uring: bool = True
    """False makes io_uring unavailable in disk-fault scenarios, so that the lab can track the service's writes."""
    ready: Ready = Ready()
    write: Write | None = None
    read: Read | None = None
    local: LocalRead | None = None
    leader: Leader | None = None
    load: Load = Load()
    thresholds: Thresholds = Thresholds()

    @property
    def setup_step(self) -> Setup | None:
        return self.setup if isinstance(self.setup, Setup) else None

    @property
    def setup_statement(self) -> str:
        return self.setup if isinstance(self.setup, str) else ""

    @property
    def requests(self) -> dict[str, NodeRequest]:
        """The requests that the file has, by section."""
        sections = {name: getattr(self, name) for name in ("setup", "ready", "write", "read", "local", "leader")}
        return {name: request for name, request in sections.items() if isinstance(request, NodeRequest)}


def words(line: CommandLine, *, shell: bool = False) -> list[str]:
    """The words of a command line. Raises `ValueError` for quotes that do not end."""
    if shell:
        return [SHELL, "-c", line if isinstance(line, str) else shlex.join(line)]
    return shlex.split(line) if isinstance(line, str) else list(line)


def milliseconds(duration: str) -> int:
    """Of a duration in words. Raises `ConfigError`."""
    return max(1, round(parse_duration(duration) * 1000))
