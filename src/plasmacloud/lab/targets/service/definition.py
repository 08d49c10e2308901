"""The schema of a target file. `lab.targets.service.target_file` parses and validates it.

Durations are strings such as ``5s``. A command line is a list of words, or a string that is split with shell quoting
rules. No shell runs it unless ``shell`` is set.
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
    """A request to one node, over exactly one transport: ``http`` (method and path), ``command``, ``sql`` or ``redis``.

    ``ok`` lists the statuses that mean success (default: 200 to 299 for HTTP, 0 for a command). ``match`` is a regular
    expression that the reply must also contain.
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
    def transports(self) -> list[str]:
        """The names of the transports that this request sets."""
        return [name for name in ("http", "command", "redis", "sql") if getattr(self, name)]


class Write(NodeRequest, frozen=True, kw_only=True):
    """The ``[write]`` section.

    ``refused`` lists the statuses that guarantee that nothing was written. ``repeatable`` means that a write may safely
    be sent twice.
    """

    refused: tuple[Status, ...] = ()
    repeatable: bool = False


class LocalRead(NodeRequest, frozen=True, kw_only=True):
    """The ``[local]`` section, which reads a node's local copy.

    The value is the first group of ``match``, or the whole reply without it. ``absent`` lists the statuses that mean
    that the key does not exist.
    """

    absent: tuple[Status, ...] = (404,)


class Read(LocalRead, frozen=True, kw_only=True):
    """The ``[read]`` section, which reads as a client does.

    ``every_node`` means that each node serves reads from its local copy. ``linearizable`` means that a read reflects
    every write acknowledged before it was sent.
    """

    every_node: bool = True
    linearizable: bool = False


class Leader(NodeRequest, frozen=True, kw_only=True):
    """The ``[leader]`` section, which asks whether a node is the leader.

    ``timeout`` is the time after which a silent leader is replaced. ``hands_over`` means that a leader transfers
    leadership before it shuts down.
    """

    timeout: str = ""
    hands_over: bool = False


class Ready(NodeRequest, frozen=True, kw_only=True):
    """The ``[ready]`` section: a readiness probe that is retried for up to ``within`` after the start.

    Without a transport, a node is ready when its port accepts connections.
    """

    within: str = "30s"


class Setup(NodeRequest, frozen=True, kw_only=True):
    """The step that joins the nodes into a cluster. It is sent to the first node after all nodes have started.

    A failed attempt is repeated for up to ``within``. ``member`` replaces the file's ``member`` for this step.
    """

    member: str = ""
    within: str = "30s"


class Load(msgspec.Struct, frozen=True, kw_only=True):
    """The ``[load]`` section: the total writes per second, and the client's timeout for one write."""

    rate: Annotated[int, msgspec.Meta(ge=1, le=20_000)] = 100
    timeout: str = "1s"


class Thresholds(msgspec.Struct, frozen=True, kw_only=True):
    """The ``[thresholds]`` section.

    ``outage`` limits the time without an acknowledged write around a fault. ``rejoin`` limits the time that a restarted
    node takes to catch up.
    """

    outage: str = "5s"
    rejoin: str = "30s"


class Definition(msgspec.Struct, frozen=True, kw_only=True):
    """A whole target file.

    ``port`` is the first node's port, and the other nodes use the following ones; 0 selects free ports. ``member`` is
    the format of one entry in ``{peers}`` and ``{members}`` (default: `MEMBER`). ``clean_exit`` lists the exit statuses
    that are acceptable after SIGTERM. ``quorum`` means that the service acknowledges nothing without a majority.
    """

    name: str
    start: CommandLine
    version: str = ""
    nodes: Annotated[int, msgspec.Meta(ge=1, le=9)] = 1
    shell: bool = False
    env: dict[str, str] = {}
    port: Port = 0
    member: str = ""
    member_separator: str = ","
    """The text between the entries of ``{peers}`` and ``{members}``."""
    ports: tuple[str, ...] = ()
    """The names of further ports. The name ``election`` gives the placeholder ``{election_port}``."""
    files: dict[str, str] = {}
    """The templates of the files that a node's directory holds before its first start, by relative path."""
    clean_exit: tuple[int, ...] = (0, -15, 143)
    quorum: bool = False
    python: str = ""
    """A client class that replaces the write and read requests, such as ``client.py:Client``."""
    database: str = ""
    """The database URL for ``sql`` requests: ``postgres://USER@{host}:{port}/NAME``."""
    setup: str | Setup = ""
    """As a section, the step that runs once. As a string, the SQL that creates the table if it is missing."""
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
    def port_placeholders(self) -> tuple[str, ...]:
        return tuple(f"{name}_port" for name in self.ports)

    @property
    def setup_step(self) -> Setup | None:
        return self.setup if isinstance(self.setup, Setup) else None

    @property
    def setup_statement(self) -> str:
        return self.setup if isinstance(self.setup, str) else ""

    @property
    def requests(self) -> dict[str, NodeRequest]:
        """The file's requests by section name."""
        sections = {name: getattr(self, name) for name in ("setup", "ready", "write", "read", "local", "leader")}
        return {name: request for name, request in sections.items() if isinstance(request, NodeRequest)}


def words(line: CommandLine, *, shell: bool = False) -> list[str]:
    """Split a command line into arguments. Raises `ValueError` for an unclosed quote."""
    if shell:
        return [SHELL, "-c", line if isinstance(line, str) else shlex.join(line)]
    return shlex.split(line) if isinstance(line, str) else list(line)


def milliseconds(duration: str) -> int:
    """Convert a duration such as ``5s`` to milliseconds. Raises `ConfigError`."""
    return max(1, round(parse_duration(duration) * 1000))
