"""The commented target file that `plasma lab init` generates."""

import json
import re
from collections.abc import Mapping
from typing import Final

import msgspec

from plasmacloud.lab.targets.service.placeholders import fill

TRANSPORT_SECTIONS: Final[Mapping[str, str]] = {
    "http": """\
[write]
http = "PUT /items/{key}"       # keys contain letters, digits and hyphens; values also contain dots
body = "{value}"
# headers = { Content-Type = "application/json" }
# ok = [200, 201, 204]          # statuses that acknowledge the write (default: 200 to 299)
# refused = [409, 503]          # statuses that guarantee nothing was written; others mean an unknown outcome
repeatable = true               # a write may safely be sent twice; enables rolling-restart

[read]
http = "GET /items/{key}"
# match = '"value": "(.*?)"'    # the first group is the value (default: the whole response)
absent = [404]                  # statuses that mean the key does not exist
""",
    "command": """\
[write]
command = "my-client --port {port} set {key} {value}"   # no shell; exit status 0 acknowledges the write
# refused = [3]                 # exit statuses that guarantee nothing was written; others mean an unknown outcome
repeatable = true               # a write may safely be sent twice; enables rolling-restart

[read]
command = "my-client --port {port} get {key}"           # its output is the value
absent = [1]                    # exit statuses that mean the key does not exist
""",
    "sql": """\
database = "postgres://postgres@{host}:{port}/postgres"        # for a password, set PGPASSWORD
setup = "CREATE TABLE lab (key text PRIMARY KEY, value text)"  # run when the table is missing

[write]
sql = "INSERT INTO lab VALUES ('{key}', '{value}') ON CONFLICT (key) DO UPDATE SET value = excluded.value"
repeatable = true               # a write may safely be sent twice; enables rolling-restart

[read]
sql = "SELECT value FROM lab WHERE key = '{key}'"              # no row means the key does not exist
""",
    "redis": """\
[write]
redis = "SET {key} {value}"
# redis = ["SET {key} {value}", "WAIT 1 500"]           # wait for a replica ...
# match = "[1-9]"                                       # ... and require at least one
repeatable = true               # a write may safely be sent twice; enables rolling-restart

[read]
redis = "GET {key}"
""",
    "python": """\
python = "{client}:Client"      # the class that writes and reads

[write]
repeatable = true               # a write may safely be sent twice; enables rolling-restart

[read]
every_node = true               # each node serves reads from its local copy
""",
}
"""The ``[write]`` and ``[read]`` sections for each transport."""

_COMMON: Final = """\
# Target file: describes your service to the lab.
#   plasma lab check {file}              tests this file without injecting faults
#   plasma lab run --target {file}       injects faults and measures

name = {name}
start = {start}
# {{node}}: n1, n2 ...  {{port}}, {{peer_port}}: free ports  {{dir}}: the node's working directory, initially empty
# {{host}}: the address on which the node must listen; required for network partitions
# {{here}}: the folder of this file  {{peers}}: the other nodes, {{members}}: all nodes, each in this format:
# member = "{{node}}={{host}}:{{peer_port}}"
# The command must stay in the foreground. No shell runs it unless you set shell = true (then begin with exec).
nodes = {nodes}
# port = 8000                   # if the port is not configurable: the port of n1; n2 uses the next one
# ports = ["admin"]             # further free ports; this one is {{admin_port}}
# files = {{ "service.conf" = "port={{port}}" }}  # written into {{dir}} before the first start
# env = {{ LOG_LEVEL = "info" }}  # added to your environment
# io_uring = false              # hides io_uring from the service, so that a power cut can drop its unsynced writes
# quorum = true                 # nothing is acknowledged without a majority
"""

_REST: Final = """
# [setup]                       # runs once after all nodes have started, for example to form a replica set
# command = "my-client --port {port} init {members}"

# [local]                       # reads a node's local copy, if clients read only from the leader
# http = "GET /local/{key}"

[ready]                         # without http, command, sql or redis: when the port accepts connections
{ready}
within = "30s"

# Asks a node whether it is the leader; enables leader-kill and follower-kill.
{leader}
# match = '"role": "leader"'
# timeout = "1s"                # time until a silent leader is replaced; enables pause
# hands_over = true             # the leader transfers leadership on SIGTERM; enables leader-term

[load]
rate = 100                      # writes per second
timeout = "1s"                  # client timeout for one write

[thresholds]
outage = "5s"                   # the longest time without an acknowledged write
rejoin = "30s"                  # the longest time for a restarted node to catch up
"""

CLIENT: Final = '''\
"""The lab's client for your service. Each lab client creates one instance per node."""


class Client:
    def __init__(self, host: str, port: int, timeout: float) -> None:
        """Connect, now or later. ``timeout`` is the time limit of one call, in seconds."""
        raise NotImplementedError("implement connecting to a node")

    def write(self, key: str, value: str) -> None:
        """Return when the write is acknowledged. Raise ConnectionRefusedError if it was certainly not executed; after
        any other exception it may have been."""
        raise NotImplementedError("implement writing a key")

    def read(self, key: str) -> str | None:
        """Return the value, or None if the key does not exist."""
        raise NotImplementedError("implement reading a key")

    # def leads(self) -> bool:
    #     """Return whether this node is the leader. Enables leader-kill and follower-kill."""

    # def close(self) -> None:
    #     """Release the connection."""
'''


class Answers(msgspec.Struct, frozen=True):
    """The user's answers to `plasma lab init`. ``ready`` and ``leader`` are optional HTTP requests or commands."""

    name: str
    start: str
    nodes: int
    way: str
    ready: str = ""
    leader: str = ""


def render(said: Answers, file: str, client: str) -> str:
    """Return the text of the target file. ``client`` is the name of the Python client file next to it."""
    how = TRANSPORT_SECTIONS[said.way].replace("{client}", client)
    common = _COMMON.format(file=file, name=json.dumps(said.name), start=json.dumps(said.start), nodes=said.nodes)
    ready = _request(said.ready) if said.ready else '# http = "GET /health"'
    leader = f"[leader]\n{_request(said.leader)}" if said.leader else '# [leader]\n# http = "GET /status"'
    gap = "\n" if how.startswith("[") else ""
    return common + gap + how + fill(_REST, {"ready": ready, "leader": leader})


def _request(answer: str) -> str:
    way = "http" if re.match(r"[A-Z]+ +[/:]", answer) else "command"
    return f"{way} = {json.dumps(answer, ensure_ascii=False)}"
