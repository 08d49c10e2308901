"""The [setup] step of a target file: it runs once, after all nodes have started, with all their addresses."""

import json
import re
from pathlib import Path

import pytest

from plasmacloud.lab.targets.service.smoke_test import Step, run_smoke_test
from plasmacloud.lab.targets.service.target_file import BadTargetFile, make_target
from plasmacloud.sandbox.network.namespaces import namespaces_problem
from support.lab import run_lab

SERVER = """
import http.server, pathlib, sys, time, urllib.request
number, host, port = int(sys.argv[1]), sys.argv[2], int(sys.argv[3])
members, items = [], {}

class Node(http.server.BaseHTTPRequestHandler):
    def answer(self, status, body=b""):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self):
        if self.path == "/ready":
            self.answer(200 if members else 503)
        else:
            self.answer(200 if self.path in items else 404, items.get(self.path, b""))

    def do_PUT(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/init":
            with open(sys.argv[4], "a") as log:
                print(number, body.decode(), file=log)
            self.tell(body.decode().split(","), "/members", body)
        elif self.path == "/members":
            members[:] = body.decode().split(",")
        elif self.path.startswith("/copy"):
            items[self.path.removeprefix("/copy")] = body
        else:
            self.tell(members, "/copy" + self.path, body)
        self.answer(200)

    def tell(self, addresses, path, body):
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        for address in addresses:
            direct.open(urllib.request.Request(f"http://{address}{path}", body, method="PUT"), timeout=10).close()

time.sleep(number - 1)  # The second node is late, so a step that does not wait for it is sent twice.
http.server.ThreadingHTTPServer((host, port), Node).serve_forever()
"""
CLIENT = """
import http.client, sys
connection = http.client.HTTPConnection(sys.argv[1], timeout=10)
connection.request("PUT", "/init", sys.argv[2])
sys.exit(connection.getresponse().status != 200)
"""
FILE = """\
name = "joined"
nodes = 2
start = "{python} {here}/server.py {number} {host} {port} {here}/setups"

[setup]
SETUP

[ready]
http = "GET /ready"

[write]
http = "PUT /items/{key}"
body = "{value}"

[read]
http = "GET /items/{key}"

[load]
rate = 30
timeout = "5s"
"""
BY_HTTP = 'http = "PUT /init"\nbody = "{members}"\nmember = "{host}:{port}"'
BY_COMMAND = 'command = "{python} client.py {host}:{port} {members}"\nmember = "{host}:{port}"'


def describe(folder: Path, setup: str) -> str:
    (folder / "server.py").write_text(SERVER)
    (folder / "client.py").write_text(CLIENT)
    (folder / "target.toml").write_text(text := FILE.replace("SETUP", setup))
    return text


def check(folder: Path, setup: str, *, apart: bool = False) -> list[Step]:
    steps: list[Step] = []
    run_smoke_test(make_target(describe(folder, setup), folder, "target.toml"), steps.append, apart=apart)
    return steps


@pytest.mark.slow
def test_a_run_sets_the_cluster_up_before_it_waits_for_readiness(tmp_path: Path) -> None:
    describe(tmp_path, BY_HTTP)
    out = tmp_path / "evidence"
    run_lab(out, "write-replicate-commit", "--target", tmp_path / "target.toml")
    # There are two clusters: that of the check before the run, and that of the scenario.
    assert re.fullmatch(r"(1 127\.0\.0\.1:\d+,127\.0\.0\.1:\d+\n){2}", (tmp_path / "setups").read_text())
    events = map(json.loads, (out / "joined/write-replicate-commit/events.jsonl").read_text().splitlines())
    assert sum(event.get("text", "").startswith("setup: succeeded on n1,") for event in events) == 1


@pytest.mark.slow
def test_in_a_network_that_can_be_cut_the_command_gets_the_addresses_of_that_network(tmp_path: Path) -> None:
    if problem := namespaces_problem():
        pytest.skip(problem)
    steps = check(tmp_path, BY_COMMAND, apart=True)
    assert [step for step in steps if not step.good] == []
    assert steps[0].section == "setup"
    (line,) = (tmp_path / "setups").read_text().splitlines()
    hosts = {member.partition(":")[0] for member in line.split()[1].split(",")}
    assert len(hosts - {"127.0.0.1"}) == 2


@pytest.mark.slow
def test_a_step_that_keeps_failing_is_reported_with_its_output(tmp_path: Path) -> None:
    (step,) = check(tmp_path, 'command = "echo no such option; exit 3"\nshell = true\nwithin = "5s"')
    assert (step.section, step.good) == ("setup", False)
    first_failure = step.what.partition("; later: ")[0]  # The deadline can cut the last attempt short.
    assert first_failure == "the setup step did not succeed on n1 within 5 s: status 3: no such option"


@pytest.mark.parametrize(
    ("setup", "mistake"),
    [
        ("", "[setup] needs one of http"),
        ('comand = "init"', "[setup] unknown key 'comand': did you mean 'command'?"),
        ('command = "init {key}"', "[setup] command: {key} has no value here"),
        ('command = "init {port:n3}"', "refers to node n3, which does not exist"),
        ('command = "init"\nwithin = "soon"', "[setup] within:"),
        ('command = "init"\nmember = "{address}"', "[setup] member: unknown placeholder {address}"),
    ],
)
def test_mistakes_in_the_step_are_found_before_anything_starts(setup: str, mistake: str) -> None:
    with pytest.raises(BadTargetFile) as raised:
        make_target(FILE.replace("SETUP", setup), Path("/"), "target.toml")
    assert mistake in str(raised.value)


def test_setup_as_a_string_is_still_the_statement_that_creates_the_table() -> None:
    text = FILE.replace("[setup]\nSETUP", 'setup = "CREATE TABLE lab (key text)"')
    definition = make_target(text, Path("/"), "target.toml").definition
    assert (definition.setup_step, definition.setup_statement) == (None, "CREATE TABLE lab (key text)")
