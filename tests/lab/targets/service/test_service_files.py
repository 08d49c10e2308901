"""Target files are parsed and validated before anything starts, with line numbers in the errors."""

import asyncio
import importlib
import os
import pty
import re
import subprocess
from pathlib import Path
from types import SimpleNamespace

import click
import pytest
import yaml
from click.testing import CliRunner

from plasmacloud.base import process_tree
from plasmacloud.base.address import Address
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.process import free_ports
from plasmacloud.base.process_tree import ServiceProcess, family
from plasmacloud.cli.lab.commands import lab
from plasmacloud.lab import examples
from plasmacloud.lab.engine.cluster import Cluster
from plasmacloud.lab.engine.etcd_connection import AttemptFailed, AttemptOutcome
from plasmacloud.lab.engine.plan import FULL
from plasmacloud.lab.engine.run_request import RunRequest
from plasmacloud.lab.engine.server_logs import last_log_line, shorten
from plasmacloud.lab.engine.status_poller import StatusPoller
from plasmacloud.lab.engine.target import NodeSpec
from plasmacloud.lab.planner import make_plans
from plasmacloud.lab.targets.service.definition import Read, Write
from plasmacloud.lab.targets.service.python_class import PythonClient, load_class
from plasmacloud.lab.targets.service.replies import Reply, check_written, value_in
from plasmacloud.lab.targets.service.target_file import BadTargetFile, described_target, make_target, open_target
from plasmacloud.lab.targets.service.template import TRANSPORT_SECTIONS, Answers, render
from plasmacloud.sandbox.disks.protocol import Dropped
from support.cli import PLASMA
from support.wait import DEADLINE_S

EXAMPLES = Path(examples.__path__[0])
GOOD = """\
name = "shop"
start = "{python} -m http.server {port}"

[write]
http = "PUT /items/{key}"
body = "{value}"

[read]
http = "GET /items/{key}"
"""


def mistakes(text: str, here: Path = Path("/")) -> list[str]:
    try:
        make_target(text, here, "target.toml")
    except BadTargetFile as error:
        return error.mistakes
    return []


def test_a_directory_that_client_commands_may_write_to_is_not_rolled_back() -> None:
    node = NodeSpec("n1", Address("127.0.0.1", 1), Address("127.0.0.1", 2), Path("/data"))
    direct = GOOD.replace('http = "PUT /items/{key}"', 'command = "store {dir}/db {key} {value}"')
    found = [make_target(text, Path("/"), "target.toml").tracked_directories(node) for text in (GOOD, direct)]
    assert found == [[Path("/data")], []]


def test_a_minimal_target_file_is_valid() -> None:
    assert mistakes(GOOD) == []


@pytest.mark.parametrize(
    ("right", "wrong", "said"),
    [
        ('"shop"', '"My Shop"', "name: 'My Shop' must consist of lower-case letters"),
        ("start = ", "strat = ", "unknown key 'strat': did you mean 'start'?"),
        ("[write]", "nodes = 0\n[write]", "nodes: expected `int` >= 1"),
        ("{port}", "{prot}", "start: unknown placeholder {prot}"),
        ("{port}", "8000", "start: the service is not given its port"),
        ("{python} -m", "{python} 'it", "start: no closing quotation"),
        ("body = ", "bdoy = ", "[write] unknown key 'bdoy': did you mean 'body'?"),
        ('"{value}"', "7", "[write] body: expected `str`, got `int`"),
        ('body = "{value}"', "", "[write] http: the request must contain {value}"),
        ("PUT /items", "/items", "[write] http: '/items/{key}' is not a method and a path"),
        ('"GET /items/{key}"', '"GET /items"', "[read] http: the request must contain {key}"),
        ("[read]", '[read]\nmatch = "("', "[read] match: invalid regular expression"),
        ("[read]", '[read]\nmatch = "v"', "[read] match: the value must be in a group"),
        ("[read]", '[read]\nredis = "GET {key}"', "[read] redis: conflicts with http"),
        ("PUT /items/{key}", "PUT :{prot}/{key}", "[write] http: unknown placeholder {prot}"),
        (
            "GET /items",
            "GET :{node}/items",
            "[read] http: 'GET :{node}/items/{key}' is not a method and a path",
        ),
        ('http = "GET /items/{key}"', "redis = ':x GET {key}'", "[read] redis: write a port as"),
        ("GET /items", "GET :{port:n2}/items", "nodes: a placeholder refers to node n2, which does not exist"),
        ('http = "GET /items/{key}"', "redis = ['GET {key}', '']", "[read] redis: a command is empty"),
        ('http = "GET /items/{key}"', "command = 'get \"{key}'", "[read] command: no closing quotation"),
        ("[read]", '[load]\ntimeout = "5"\n[read]', "[load] timeout: '5' is not a duration"),
        ('[read]\nhttp = "GET /items/{key}"', "", "section [read] is missing: the lab cannot read anything"),
    ],
)
def test_an_error_is_reported_with_its_key_and_a_correction(right: str, wrong: str, said: str) -> None:
    found = mistakes(GOOD.replace(right, wrong, 1))
    assert any(each.startswith(said) for each in found), found


def test_all_mistakes_are_reported_together(tmp_path: Path) -> None:
    text = GOOD.replace("name = ", "nmae = ").replace("PUT /items/{key}", "PUT").replace("body", "boddy")
    (tmp_path / "target.toml").write_text(text)
    ran = CliRunner().invoke(lab, ["check", str(tmp_path / "target.toml")])
    assert ran.exit_code == 6
    assert [line.split(": ")[1] for line in ran.output.splitlines()] == [
        "unknown key 'nmae'",
        "'name' is missing",
        "[write] unknown key 'boddy'",
    ]


def test_a_relative_script_path_is_refused_with_a_hint(tmp_path: Path) -> None:
    (tmp_path / "server.py").touch()
    (found,) = mistakes(GOOD.replace("-m http.server", "server.py"), tmp_path)
    assert "write {here}/server.py" in found


@pytest.mark.parametrize("way", TRANSPORT_SECTIONS)
def test_init_writes_a_valid_file(way: str, tmp_path: Path) -> None:
    file = tmp_path / "target.toml"
    ran = CliRunner().invoke(lab, ["init", str(file), "--way", way, "--nodes", "3", "--start", "cat {port}"])
    assert ran.exit_code == 0, ran.output
    target = open_target(file)
    assert target.missing() is None
    assert target.lacks("node-kill") is None
    assert "[leader]" in str(target.lacks("leader-kill"))
    with pytest.raises(ConfigError, match="already exists"):
        CliRunner().invoke(lab, ["init", str(file)], catch_exceptions=False)


def test_every_commented_line_of_the_template_can_be_used() -> None:
    """The template stays valid when its settings are uncommented."""
    said = Answers("shop", "cat {port}", 3, "http")
    lines = render(said, "target.toml", "client.py").splitlines()
    settings = [re.sub(r"^# (?=\[|\w+ = )", "", line) for line in lines]
    assert settings != lines
    assert mistakes("\n".join(settings)) == []


def test_a_run_plans_the_supported_scenarios_and_explains_the_omitted_ones(tmp_path: Path) -> None:
    file = tmp_path / "replicated.toml"
    file.write_text((EXAMPLES / "replicated.toml").read_text())
    request = RunRequest((), (str(file),), FULL, None, 1, 3, None, None, None, {"leader-kill.rto_max_ms": 700.0})
    plans, coverage = make_plans(request)
    assert [plan.scenario for plan in plans] == [
        "write-replicate-commit",
        "leader-kill",
        "follower-kill",
        "power-loss",
        "quorum-loss",
        "pause",
        "partition",
        "flapping",
        "delay",
        "loss",
        "rate",
        "wan",
        "disk-full",
        "slow-disk",
        "fsync-error",
        "torn-write",
        "clock-jump",
        "cpu-starved",
        "memory-pressure",
        "restart-storm",
        "rolling-restart",
    ]
    limits = {plan.scenario: plan.thresholds.get("rto_max_ms") for plan in plans}
    assert (limits["leader-kill"], limits["power-loss"]) == (700, 3000)
    assert (plans[0].rate_per_s, plans[0].clients, plans[0].op_timeout_ms) == (100, 100, 1000)
    assert "not run on replicated: leader-term: needs hands_over = true in [leader]" in coverage.remarks
    file.unlink()  # the plan has all that is needed
    again = described_target(plans[0])
    assert again is not None
    assert again.name == "replicated"


def test_networks_are_cut_only_where_each_node_has_an_address_of_its_own() -> None:
    text = (EXAMPLES / "replicated.toml").read_text()
    for changed, need in (
        (text, None),
        (text.replace("--host {host}", ""), None),  # it listens everywhere
        (text.replace("={host}:", "=127.0.0.1:"), "needs {host} in place of 127.0.0.1 in start, member and [setup]"),
        (text.replace("{host}", "localhost"), "needs {host} in place of 127.0.0.1 in start, member and [setup]"),
        (text.replace("quorum = true", ""), "needs quorum = true"),
    ):
        said = make_target(changed, EXAMPLES, "mine").uncuttable()
        assert said is None if need is None else said is not None and said.startswith(need), changed


def test_nodes_get_their_own_peer_addresses_and_the_lab_uses_loopback() -> None:
    target = make_target((EXAMPLES / "replicated.toml").read_text(), EXAMPLES, "mine")
    ports = {"n1": 7001, "n2": 7002, "n3": 7003}

    def seen_from(name: str) -> list[NodeSpec]:
        """Give each node its own ports for its peers, as the proxy network does."""
        more = 0 if name == "n1" else 10 * int(name[1])
        return [
            NodeSpec(
                each, Address("10.0.0.1", port), Address("10.0.0.1", port if each == name else port + more), Path()
            )
            for each, port in ports.items()
        ]

    for at, name in enumerate(ports):
        argv = target.argv(seen_from(name)[at], seen_from(name))
        assert argv[argv.index("--host") + 1] == "10.0.0.1"
    assert argv[-1] == "n1=10.0.0.1:7031,n2=10.0.0.1:7032"
    values = target.connect(seen_from("n1")[0])._values
    assert (values["host"], values["peers"]) == ("127.0.0.1", "n2=127.0.0.1:7002,n3=127.0.0.1:7003")


def test_duplicate_and_built_in_target_names_are_refused(tmp_path: Path) -> None:
    """A target's name is also the name of its evidence folder."""
    for name in ("one", "two"):
        (tmp_path / f"{name}.toml").write_text(GOOD)
    files = (str(tmp_path / "one.toml"), str(tmp_path / "two.toml"))
    with pytest.raises(ConfigError, match="two targets are called shop"):
        make_plans(RunRequest((), files, FULL, None, 1, 3, None, None, None, {}))
    (tmp_path / "one.toml").write_text(GOOD.replace("shop", "etcd"))
    with pytest.raises(ConfigError, match="'etcd' is the name of a built-in target"):
        make_plans(RunRequest((), files[:1], FULL, None, 1, 3, None, None, None, {}))
    ran = CliRunner().invoke(lab, ["run", "--nodes", "5", "--target", files[1]])
    assert ran.exit_code == 2
    assert "set the node count in the target file" in ran.output


def test_a_shell_runs_a_service_only_when_the_file_asks_for_one(tmp_path: Path) -> None:
    start = "echo {dir} $HOME; exec nothing"
    node = NodeSpec("n1", Address("127.0.0.1", 1001), Address("127.0.0.1", 2001), tmp_path / "a b")
    text = GOOD.replace("{python} -m http.server {port}", start).replace("name =", "port = 9\nname =")
    assert make_target(text, tmp_path, "x").argv(node, [node]) == [
        "echo",
        f"{tmp_path}/a b",
        "$HOME;",
        "exec",
        "nothing",
    ]
    shell = make_target(f"shell = true\n{text}", tmp_path, "x").argv(node, [node])
    assert shell == ["/bin/sh", "-c", f"echo '{tmp_path}/a b' $HOME; exec nothing"]


def test_a_node_gets_its_own_ports_and_those_of_others(tmp_path: Path) -> None:
    text = GOOD.replace("-m http.server {port}", '{port:n2} {peers} {members} {"json": 1}'.replace('"', "'"))
    target = make_target(text.replace("name =", 'nodes = 2\nmember = "{node}={port}"\nname ='), tmp_path, "x")
    nodes = [
        NodeSpec(f"n{i}", Address("127.0.0.1", 1000 + i), Address("127.0.0.1", 2000 + i), tmp_path) for i in (1, 2)
    ]
    assert target.argv(nodes[0], nodes)[1:] == ["1002", "n2=1002", "n1=1001,n2=1002", "{json:", "1}"]


def write_outcome(write: Write, reply: Reply) -> AttemptOutcome | None:
    """Return the outcome of a write with this reply, or None if it was acknowledged."""
    try:
        check_written(write, reply)
    except AttemptFailed as error:
        return error.known
    return None


def test_only_definite_refusals_count_as_not_executed() -> None:
    write = Write(http="PUT /", refused=(409,))
    assert write_outcome(write, Reply(201, "")) is None
    assert write_outcome(write, Reply(409, "")) is AttemptOutcome.NOT_EXECUTED
    assert write_outcome(write, Reply(500, "")) is AttemptOutcome.UNKNOWN
    assert write_outcome(Write(http="PUT /", ok=(202,)), Reply(200, "")) is AttemptOutcome.UNKNOWN
    assert write_outcome(Write(redis="WAIT", match="[1-9]"), Reply(0, "0")) is AttemptOutcome.UNKNOWN


def test_a_value_is_the_response_body_or_its_matched_group() -> None:
    assert value_in(Read(http="GET /"), Reply(200, "a\n")) == "a"
    assert value_in(Read(http="GET /", match='"v": "(.*?)"'), Reply(200, '{"v": "a"}')) == "a"
    assert value_in(Read(http="GET /"), Reply(404, "none")) is None
    assert value_in(Read(redis="GET"), Reply(0, None)) is None
    with pytest.raises(AttemptFailed, match="status 500: oops"):
        value_in(Read(http="GET /"), Reply(500, "oops"))


def test_a_client_class_may_block_or_refuse(tmp_path: Path) -> None:
    (tmp_path / "client.py").write_text("""\
import time
class Client:
    def __init__(self, host, port, timeout): pass
    def write(self, key, value):
        if key == "refuse": raise ConnectionRefusedError("no")
        if key == "hang": time.sleep(30)
        if key == "break": raise ValueError("oops")
    async def read(self, key): return key
""")
    client = PythonClient(load_class("client.py:Client", tmp_path), "127.0.0.1", 1)

    async def outcomes() -> dict[str, AttemptOutcome | None]:
        found: dict[str, AttemptOutcome | None] = {}
        for key in ("good", "refuse", "hang", "break"):
            try:
                found[key] = await client.write(key, "v", 0.2 if key == "hang" else DEADLINE_S)
            except AttemptFailed as error:
                found[key] = error.known
        assert await client.read("k", DEADLINE_S) == "k"
        return found

    assert asyncio.run(outcomes()) == {
        "good": None,
        "refuse": AttemptOutcome.NOT_EXECUTED,
        "hang": AttemptOutcome.UNKNOWN,
        "break": AttemptOutcome.UNKNOWN,
    }


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("class Client:\n    def read(self, key): ...", "has no method write"),
        ("import nothing_like_this", "ModuleNotFoundError: No module named 'nothing_like_this' (line 1)"),
        ("", "has no class 'Client'"),
    ],
)
def test_a_class_that_cannot_be_used_is_a_mistake_in_the_file(text: str, said: str, tmp_path: Path) -> None:
    (tmp_path / "client.py").write_text(text)
    (found,) = mistakes('python = "client.py:Client"\n' + GOOD[: GOOD.index("[write]")], tmp_path)
    assert found.startswith("python: ")
    assert said in found


def test_a_missing_driver_is_found_where_the_error_says_to_install_it(tmp_path: Path) -> None:
    (tmp_path / "client.py").write_text("from driver_beside_the_client import Client")
    with pytest.raises(ConfigError, match=re.escape(f"pip install --target {tmp_path} PACKAGE")):
        load_class("client.py:Client", tmp_path)
    (tmp_path / "driver_beside_the_client.py").write_text("class Client: write = read = print")
    importlib.invalidate_caches()
    assert load_class("client.py:Client", tmp_path).__module__ == "driver_beside_the_client"


def test_the_commands_of_the_manual_are_accepted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = (Path(__file__).parents[4] / "docs/reference/target-file.md").read_text()
    lines = re.findall(r"plasma lab ((?:init|check|run)\b[^#&`\n]*)", page)
    assert len(lines) > 8
    monkeypatch.chdir(tmp_path)
    Path("target.toml").touch()
    for line in lines:
        name, *words = line.replace("NAME", "sqlite").split()
        command = lab.get_command(click.Context(lab), name)
        assert command is not None
        command.make_context(name, words)  # raises for what it does not know
    for text in re.findall(r"```yaml\n(.*?)```", page, re.DOTALL):
        assert "failover" in str(yaml.safe_load(text))


def test_init_asks_on_a_terminal(tmp_path: Path) -> None:
    ours, theirs = pty.openpty()
    command = [*PLASMA, "lab", "init", "mine.toml"]
    with subprocess.Popen(command, cwd=tmp_path, stdin=theirs, stdout=theirs, stderr=theirs) as asking:
        os.write(ours, b"./shop --listen {port}\n3\nredis\n\nGET /primary\n")
        try:
            assert asking.wait(DEADLINE_S) == 0
        finally:
            asking.kill()
    os.close(theirs)
    os.close(ours)
    text = (tmp_path / "mine.toml").read_text()
    assert 'start = "./shop --listen {port}"' in text
    assert "nodes = 3" in text
    assert '\n[leader]\nhttp = "GET /primary"' in text
    assert 'redis = "GET {key}"' in text


def test_a_process_tree_includes_descendants_and_the_rest_of_the_session() -> None:
    """The process table maps each PID to its parent and its session."""
    everybody = {10: (1, 10), 11: (10, 10), 12: (11, 12), 13: (1, 10), 20: (1, 20), 21: (20, 20)}
    assert family(10, everybody) == [10, 11, 12, 13]
    del everybody[10], everybody[11]
    assert family(10, everybody) == [13]


def test_a_reused_pid_is_not_signalled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = ServiceProcess("n1", ["true"], log_path=tmp_path / "log", env={}, folder=tmp_path, started=set())
    node.start()
    node.wait(DEADLINE_S)
    monkeypatch.setattr(process_tree, "relations", lambda: {node.pid: (1, node.pid), 7: (node.pid, node.pid)})
    monkeypatch.setattr(process_tree, "send", lambda *_: pytest.fail("a stranger was sent a signal"))
    node.kill()


def test_log_truncation_keeps_the_beginning_while_the_server_writes(tmp_path: Path) -> None:
    log = tmp_path / "n1.log"
    with log.open("ab", buffering=0) as server:
        server.write(b"begins\n" + b"x" * 100)
        assert shorten(log, kept=7, limit=50) == 100
        server.write(b"ends\n")
    assert log.read_text() == "begins\n\n[the lab removed 100 bytes from this log]\nends\n"
    assert last_log_line(log) == "ends"
    assert shorten(log, kept=7, limit=1000) == 0


def test_a_node_that_cannot_be_read_back_says_why(tmp_path: Path) -> None:
    node = NodeSpec("n1", Address("127.0.0.1", free_ports(1)[0]), Address("127.0.0.1", 1), tmp_path)
    target = make_target(GOOD, tmp_path, "x")
    target.argv(node, [node])

    async def read_back() -> None:
        connection = target.connect(node)
        with pytest.raises(AttemptFailed):
            await connection.put("lab/1", "v", timeout=1.0)
        await connection.read_prefix("lab/", 0, timeout=0.1)

    with pytest.raises(AttemptFailed, match="connection refused"):
        asyncio.run(read_back())


def test_templates_get_each_nodes_values_and_the_named_ports_of_all(tmp_path):
    settings = r"""
nodes = 2
ports = ["election"]
member = "{node}:{election_port}"
member_separator = "\n"
files = { "conf/node.cfg" = "id={number} ${home} é\n{members}" }
"""
    cluster = Cluster(make_target(settings + GOOD, tmp_path, "target.toml"), 2, tmp_path / "data", tmp_path / "logs")
    specs = [node.spec for node in cluster.nodes.values()]
    first, second = (dict(spec.named_ports)["election"] for spec in specs)
    assert len({first, second, *(address.port for spec in specs for address in (spec.client, spec.peer))}) == 6
    assert (tmp_path / "data/n2/conf/node.cfg").read_text() == f"id=2 ${{home}} é\nn1:{first}\nn2:{second}"


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ('ports = ["peer"]', "{peer_port} already exists"),
        ('ports = ["Admin"]', "lower-case letters"),
        ('files = { conf = "{admin_port}" }', 'add "admin"'),
        ('files = { conf = "{port:n2}" }', "node n2"),
        ('files = { zoo.cfg = "" }', "needs quotes"),
        ('files = { "../conf" = "" }', "relative to the node's directory"),
        ('files = { "{dir}/conf" = "" }', "relative to the node's directory"),
        ('files = { conf = "", "conf/a" = "" }', "folder of another file"),
    ],
)
def test_errors_in_ports_and_templates_are_explained(setting, message):
    (mistake,) = mistakes(f"{setting}\n{GOOD}")
    assert message in mistake


def test_a_node_that_stays_down_after_a_power_cut_is_reported_with_its_damaged_files(tmp_path):
    async def power_off(node):
        return SimpleNamespace(dropped=Dropped(9, 1, rolled_back=("snapshot.0 (now empty)",)))

    cluster = Cluster(
        make_target(f"nodes = 2\n{GOOD}", tmp_path, "target.toml"), 2, tmp_path / "data", tmp_path / "logs"
    )
    cluster.power_cuts.supervisor = SimpleNamespace(power_off=power_off)
    asyncio.run(cluster.power_cuts.drop_unsynced("n2"))
    description = StatusPoller(cluster, recorder=None).describe()
    assert "n2 is not running after a power cut that rolled back snapshot.0 (now empty)" in description
    assert description.count("power cut") == 1
