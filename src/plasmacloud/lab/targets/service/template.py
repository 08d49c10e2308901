"""The file that `plasma lab init` writes: complete, and explained line by line. Pure."""

import json
import re
from collections.abc import Mapping
from typing import Final

import msgspec

from plasmacloud.lab.targets.service.placeholders import fill

WAYS: Final[Mapping[str, str]] = {
    "http": """\
[write]
http = "PUT /items/{key}"       # keys are made of letters, digits and hyphens, values of those and dots
body = "{value}"
# headers = { Content-Type = "application/json" }
# ok = [200, 201, 204]          # statuses that acknowledge the write; unless you say so: 200 to 299
# refused = [409, 503]          # statuses that promise that nothing was written; after all others nobody knows
repeatable = true               # the same write may be sent twice: makes rolling-restart possible

[read]
http = "GET /items/{key}"
# match = '"value": "(.*?)"'    # the value is in the first group; unless you say so: the whole answer
absent = [404]                  # statuses that mean that there is no such key
""",
    "command": """\
[write]
command = "my-client --port {port} set {key} {value}"   # no shell; exit status 0 acknowledges the write
# refused = [3]                 # exit statuses that promise that nothing was written; after all others nobody knows
repeatable = true               # the same write may be sent twice: makes rolling-restart possible

[read]
command = "my-client --port {port} get {key}"           # its output is the value
absent = [1]                    # exit statuses that mean that there is no such key
""",
    "sql": """\
database = "postgres://postgres@{host}:{port}/postgres"        # a password: PGPASSWORD in your environment
setup = "CREATE TABLE lab (key text PRIMARY KEY, value text)"  # run when the table is missing

[write]
sql = "INSERT INTO lab VALUES ('{key}', '{value}') ON CONFLICT (key) DO UPDATE SET value = excluded.value"
repeatable = true               # the same write may be sent twice: makes rolling-restart possible

[read]
sql = "SELECT value FROM lab WHERE key = '{key}'"              # no row: there is no such key
""",
    "redis": """\
[write]
redis = "SET {key} {value}"
# redis = ["SET {key} {value}", "WAIT 1 500"]           # with a replica that has it, too ...
# match = "[1-9]"                                       # ... or it is not acknowledged
repeatable = true               # the same write may be sent twice: makes rolling-restart possible

[read]
redis = "GET {key}"
""",
    "python": """\
python = "{client}:Client"      # the class that writes and reads

[write]
repeatable = true               # the same write may be sent twice: makes rolling-restart possible

[read]
every_node = true               # each node answers from what it has itself
""",
}
"""How to write and read, by the name of the way."""

_COMMON: Final = """\
# Your service, as the lab needs to know it.
#   plasma lab check {file}              tries it, kills nothing
#   plasma lab run --target {file}       kills, and measures

name = {name}
start = {start}
# {{node}}: n1, n2 ...  {{port}}, {{peer_port}}: free ports  {{dir}}: an empty folder, in which the node runs
# {{host}}: the address on which the node must listen; without it the network between the nodes cannot be cut
# {{here}}: the folder of this file  {{peers}}: the other nodes, {{members}}: all, each written as member says:
# member = "{{node}}={{host}}:{{peer_port}}"
# No shell runs it unless you say shell = true (then begin with exec). It must stay in the foreground.
nodes = {nodes}
# port = 8000                   # where the port cannot be told: that of n1; n2 has the next one
# env = {{ LOG_LEVEL = "info" }}  # beside the variables that you have
# io_uring = false              # hides io_uring from the service, so that a power cut can drop its unsynced writes
# quorum = true                 # nothing is acknowledged without a majority
"""

_REST: Final = """
# [setup]                       # runs once after all nodes have started, for example to form a replica set
# command = "my-client --port {port} init {members}"

# [local]                       # what a node has itself, where clients read from the leader only
# http = "GET /local/{key}"

[ready]                         # without http, command, sql or redis: when the port accepts connections
{ready}
within = "30s"

# Whether the node that is asked leads; makes leader-kill and follower-kill possible.
{leader}
# match = '"role": "leader"'
# timeout = "1s"                # after so long a silent leader is replaced: makes pause possible
# hands_over = true             # a leader that is told to stop sees to its successor first: leader-term

[load]
rate = 100                      # writes per second
timeout = "1s"                  # how long a client waits for one

[thresholds]
outage = "5s"                   # the longest time without an acknowledged write
rejoin = "30s"                  # until a node that was killed has everything again
"""

CLIENT: Final = '''\
"""How the lab writes to the service and reads from it. Each client of the lab has an object for each node."""


class Client:
    def __init__(self, host: str, port: int, timeout: float) -> None:
        """Connect, now or later. ``timeout``: seconds that one call may take."""
        raise NotImplementedError("say how to connect")

    def write(self, key: str, value: str) -> None:
        """Return when the write is acknowledged. Raise ConnectionRefusedError if it was certainly not executed; after
        any other exception it may have been."""
        raise NotImplementedError("say how to write")

    def read(self, key: str) -> str | None:
        """The value; None if there is no such key."""
        raise NotImplementedError("say how to read")

    # def leads(self) -> bool:
    #     """Whether this node leads. Makes leader-kill and follower-kill possible."""

    # def close(self) -> None:
    #     """The object is not needed any more."""
'''


class Answers(msgspec.Struct, frozen=True):
    """What the user said. ``ready``, ``leader``: an HTTP request or a command line that says yes then; may be empty."""

    name: str
    start: str
    nodes: int
    way: str
    ready: str = ""
    leader: str = ""


def render(said: Answers, file: str, client: str) -> str:
    """The text of the target's file. ``client``: the name of the Python file beside it."""
    how = WAYS[said.way].replace("{client}", client)
    common = _COMMON.format(file=file, name=json.dumps(said.name), start=json.dumps(said.start), nodes=said.nodes)
    ready = _request(said.ready) if said.ready else '# http = "GET /health"'
    leader = f"[leader]\n{_request(said.leader)}" if said.leader else '# [leader]\n# http = "GET /status"'
    gap = "\n" if how.startswith("[") else ""
    return common + gap + how + fill(_REST, {"ready": ready, "leader": leader})


def _request(answer: str) -> str:
    way = "http" if re.match(r"[A-Z]+ +[/:]", answer) else "command"
    return f"{way} = {json.dumps(answer, ensure_ascii=False)}"
