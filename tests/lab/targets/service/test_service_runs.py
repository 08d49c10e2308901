"""Lab runs on services from target files: correct ones pass, broken ones fail, and no process is left behind."""

import os
import shutil
import socket
from pathlib import Path
from xml.etree import ElementTree

import pytest

from plasmacloud.lab import examples
from plasmacloud.lab.engine.checks import Case
from plasmacloud.lab.engine.recorder import load_record
from support.cli import Cli, run_process
from support.lab import HANG_TIMEOUT_S, lab_timeout, processes_in, require, run_lab, start_lab
from support.wait import wait_until

pytestmark = lab_timeout

EXAMPLES = Path(examples.__path__[0])
RATE = "40"
"""Writes per second for the examples that sync each write. On a busy machine they manage fewer than the default 100,
so that requests would queue up without end."""
LONG_TIMEOUT = '[load]\ntimeout = "5s"\n'
"""The smoke test reports its last attempt, which must get an answer even if the service stalls."""


def findings(result: dict) -> str:
    return "\n".join(line for check in result["checks"] for line in check["findings"])


def assert_nothing_keeps_running(folder: Path) -> None:
    """The lab's fork server logs into the folder too, and exits a moment after the lab."""
    wait_until(lambda: not processes_in(folder), "all processes have exited", explain=lambda: processes_in(folder))


def describe(folder: Path, server: str, *settings: str, within: str = "120s") -> Path:
    """The example with SQLite, but its server begins with these lines of Python."""
    (folder / "notes.py").write_bytes((EXAMPLES / "notes.py").read_bytes())
    (folder / "server.py").write_text(f"import notes\n{server}\n")
    text = (EXAMPLES / "sqlite.toml").read_text().replace("notes.py", "server.py")
    text = text.replace("[ready]", f'[ready]\nwithin = "{within}"')
    file = folder / "target.toml"
    file.write_text("\n".join([*settings, text]))
    return file


@pytest.mark.release("scenarios")
def test_the_service_with_sqlite_survives_a_power_loss_and_a_restart(tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    # The service still syncs a write whose client has given up, so early retries would keep it overloaded.
    load = ("--rate", "20", "--op-timeout", "3s")
    run = run_lab(out, "--target", EXAMPLES / "sqlite.toml", "power-loss", "rolling-restart", "--trials", "2", *load)
    for scenario in ("power-loss", "rolling-restart"):
        assert (run.result(scenario)["verdict"], run.result(scenario)["lost"]) == ("PASS", 0)
    assert run.result("power-loss")["acknowledged"] > 100
    run.reevaluate()


@pytest.mark.release("scenarios")
def test_the_service_that_acknowledges_before_it_writes_is_caught(tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    # A power cut that comes just after the service's periodic write loses nothing, so one trial is not enough.
    run = run_lab(out, "--target", EXAMPLES / "broken.toml", "power-loss", "--trials", "4", status=1)
    result = run.result("power-loss")
    assert result["verdict"] == "FAIL"
    assert result["lost"] > 0
    assert "lost lab/" in findings(result)


def test_the_replicated_service_survives_the_loss_of_its_leader(tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    run = run_lab(out, "--target", EXAMPLES / "replicated.toml", "leader-kill", "--trials", "2", "--rate", RATE)
    result = run.result("leader-kill")
    assert (result["verdict"], result["lost"], result["trials"]) == ("PASS", 0, 2)
    assert len(result["distributions"]["rto_ms"]) == 2
    # The report has no election time if a later stall of the machine outlasts the failover, so read the evidence.
    case = Case(load_record(out / "replicated/leader-kill"))
    for trial in case.trials:
        later = [sample for sample in case.record.statuses if sample.at_ns > trial.fault.at_ns]
        assert {sample.node for sample in later if sample.claims_leadership} - set(trial.fault.nodes)


@pytest.mark.release("scenarios")
def test_the_replicated_service_survives_quorum_loss_and_a_frozen_leader(tmp_path: Path) -> None:
    """The service must be safe and recover. How promptly it refuses requests depends on the machine."""
    out = tmp_path / "evidence"
    run = run_lab(
        out,
        "--target",
        EXAMPLES / "replicated.toml",
        "quorum-loss",
        "pause",
        "--trials",
        "1",
        "--rate",
        RATE,
        status=None,
    )
    for scenario, names in (("quorum-loss", {"none-acknowledged", "rpo"}), ("pause", {"linearizable-reads", "rpo"})):
        verdicts = run.verdicts(scenario)
        assert {
            name: verdicts[name] for name in names | {"linearizable", "fault-landed", "completed"}
        } == dict.fromkeys(names | {"linearizable", "fault-landed", "completed"}, "PASS")


@pytest.mark.extended
@pytest.mark.skipif(not (shutil.which("redis-server") or shutil.which("valkey-server")), reason="no redis-server here")
def test_redis_with_sentinel_fails_over_and_loses_nothing(tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    run = run_lab(out, "--target", EXAMPLES / "redis.toml", "leader-kill", "--trials", "1")
    result = run.result("leader-kill")
    assert (result["verdict"], result["lost"], result["trials"]) == ("PASS", 0, 1)


@pytest.mark.release("third-party")
@pytest.mark.skipif(not shutil.which("nats-server"), reason="no nats-server here")
def test_nats_fails_over_and_loses_nothing(tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    run = run_lab(out, "--target", EXAMPLES / "nats.toml", "leader-kill", "--trials", "1")
    result = run.result("leader-kill")
    assert (result["verdict"], result["lost"]) == ("PASS", 0)


@pytest.mark.release("third-party")
@pytest.mark.skipif(not (shutil.which("haproxy") or shutil.which("/usr/sbin/haproxy")), reason="no haproxy here")
def test_a_service_behind_proxies_fails_over_and_loses_nothing(tmp_path: Path) -> None:
    out, file = tmp_path / "evidence", tmp_path / "target.toml"
    Cli().ok("lab", "init", file, "--example", "proxied")
    run = run_lab(out, "--target", file, "leader-kill", "--trials", "1", "--rate", "30")
    assert run.result("leader-kill")["acknowledged"] > 0
    assert_nothing_keeps_running(tmp_path)


@pytest.mark.release("third-party")
def test_check_writes_and_reads_postgresql_in_sql() -> None:
    require("patroni")
    checked = run_process("lab", "check", EXAMPLES / "patroni.toml", timeout=HANG_TIMEOUT_S)
    assert checked.returncode == 0, checked.stdout + checked.stderr
    assert "ok   read" in checked.stdout


@pytest.mark.release("third-party")
def test_postgresql_under_patroni_is_written_to_in_sql_and_loses_nothing(tmp_path: Path) -> None:
    require("patroni")
    out = tmp_path / "evidence"
    run = run_lab(out, "--target", EXAMPLES / "patroni.toml", "leader-kill", "--trials", "1", "--rate", "20")
    assert run.result("leader-kill")["acknowledged"] > 0
    assert_nothing_keeps_running(tmp_path)


CLIENT = """
from urllib.request import Request, urlopen
from urllib.error import HTTPError

class Client:
    def __init__(self, host, port, timeout):
        self.base, self.timeout = f"http://{host}:{port}/notes/", timeout
    def write(self, key, value):
        urlopen(Request(self.base + key, value.encode(), method="PUT"), timeout=self.timeout).close()
    def read(self, key):
        try:
            return urlopen(self.base + key, timeout=self.timeout).read().decode()
        except HTTPError as error:
            if error.code == 404: return None
            raise
"""
COMMAND = r"""
import _socket, sys  # This runs for each request, and importing urllib would take ten times as long as the rest.
port, method, key, *value = sys.argv[1:]
body = "".join(value).encode()
connection = _socket.socket()
connection.connect(("127.0.0.1", int(port)))
connection.sendall(f"{method} /notes/{key} HTTP/1.0\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body)
head, _, text = b"".join(iter(lambda: connection.recv(4096), b"")).decode().partition("\r\n\r\n")
status = int(head.split()[1])
if status == 404: sys.exit(4)
assert status == 204 or (status == 200 and text), head
print(text)
"""
BY_COMMAND = """
[write]
command = "{python} -S {here}/command.py {port} PUT {key} {value}"
[read]
command = "{python} -S {here}/command.py {port} GET {key}"
absent = [4]
[load]
rate = 5
timeout = "5s"
"""


@pytest.mark.extended
@pytest.mark.parametrize(
    ("setting", "sections"),
    [("python = 'client.py:Client'", f"{LONG_TIMEOUT}rate = 10"), ("", BY_COMMAND)],
    ids=["class", "command"],
)
def test_a_client_class_or_command_can_write_and_read(setting: str, sections: str, tmp_path: Path) -> None:
    (tmp_path / "client.py").write_text(CLIENT)
    (tmp_path / "command.py").write_text(COMMAND)
    file, out = describe(tmp_path, "notes.main()", setting), tmp_path / "evidence"
    head = file.read_text().partition("[write]")[0]
    file.write_text(f"{head}\n[thresholds]\noutage = '20s'\n{sections}")
    checked = run_process("lab", "check", file)
    assert checked.returncode == 0, checked.stdout + checked.stderr
    assert "ok   read" in checked.stdout
    run = run_lab(out, "--target", file, "power-loss", "--trials", "1")
    assert run.result("power-loss")["acknowledged"] > 10


@pytest.mark.release("scenarios")
def test_without_a_leader_any_node_is_killed(tmp_path: Path) -> None:
    (tmp_path / "replicated.py").write_bytes((EXAMPLES / "replicated.py").read_bytes())
    text = (EXAMPLES / "replicated.toml").read_text()
    begin, end = text.index("[leader]"), text.index("[thresholds]")
    (tmp_path / "target.toml").write_text(text[:begin] + text[end:])
    run = run_lab(
        tmp_path / "evidence", "--target", tmp_path / "target.toml", "node-kill", "--trials", "3", "--rate", RATE
    )
    result = run.result("node-kill")
    assert (result["lost"], result["trials"]) == (0, 3), run.output
    faults = (tmp_path / "evidence/replicated/node-kill/events.jsonl").read_text()
    assert all(f'"nodes":["{node}"]' in faults for node in ("n1", "n2", "n3"))


FORKS_AWAY = """
import os, sys, time
first = os.getpid()
if os.fork(): os.wait(), os._exit(0)  # A scan for leftover processes could miss one that is being forked.
os.setsid()
if os.fork(): os._exit(0)
try:
    while True: os.kill(first, 0), time.sleep(0.01)
except ProcessLookupError:  # the lab has seen its end
    notes.main()
"""
NEVER_READY = """
import time
print("waiting for a database", flush=True)
time.sleep(1000)
"""
ENDS_AT_ONCE = """
raise SystemExit("no licence \\x1b[31m<script>alert(1)</script>")
"""
ACKNOWLEDGES_NOTHING = """
notes.Handler.do_PUT = lambda self: self._answer(507, "disk full")
notes.main()
"""


@pytest.mark.extended
@pytest.mark.parametrize(
    ("server", "message"),
    [
        (FORKS_AWAY, "start: n1 exited with status 0; it printed nothing; it left process"),
        (NEVER_READY, "its last output: waiting for a database"),
        (ENDS_AT_ONCE, r"its last output: no licence \x1b[31m<script>alert(1)</script>"),
        (ACKNOWLEDGES_NOTHING, "write: no node acknowledged a write: n1 failed: status 507: disk full"),
    ],
    ids=["forks away", "never ready", "ends at once", "acknowledges nothing"],
)
def test_a_service_that_cannot_be_tested_is_refused_with_the_cause(server: str, message: str, tmp_path: Path) -> None:
    file = describe(tmp_path, server, within="5s" if server == NEVER_READY else "120s")
    file.write_text(file.read_text() + LONG_TIMEOUT)
    run = run_lab(tmp_path / "evidence", "--target", file, status=1)
    assert message in run.output
    assert "plasma lab check" in run.output
    assert not (tmp_path / "evidence").exists()
    assert_nothing_keeps_running(tmp_path)


@pytest.mark.parametrize(
    ("right", "wrong", "message"),
    [
        ('"GET /notes/{key}"', """'GET /notes/{key}'\nmatch = 'v: (.+)'""", "full reply: status 200: 1.1.c0ffee"),
        ("GET /notes/{key}", "GET /nowhere-{key}", "the read returned nothing instead of '1.1.c0ffee'"),
        ("PUT /notes/{key}", "POST /notes/{key}", "no node acknowledged a write: n1 failed: status 501"),
    ],
)
def test_check_names_the_section_that_is_wrong_and_the_answer(
    right: str, wrong: str, message: str, tmp_path: Path
) -> None:
    file = describe(tmp_path, "notes.main()")
    file.write_text(file.read_text().replace(right, wrong) + LONG_TIMEOUT)
    checked = run_process("lab", "check", file)
    assert checked.returncode == 1
    (bad,) = [line for line in checked.stdout.splitlines() if line.startswith("BAD")]
    assert message in bad
    assert bad.split()[1] == ("write" if "acknowledged" in message else "read")
    assert_nothing_keeps_running(tmp_path)


def test_a_port_conflict_names_the_process(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as holder:
        port = holder.getsockname()[1]
        run = run_lab(tmp_path / "evidence", "--target", describe(tmp_path, "notes.main()", f"port = {port}"), status=6)
    assert f"port {port}, which notes needs, is taken by process {os.getpid()}" in run.output


UNPLEASANT = """
import os, pathlib, signal, subprocess, sys, threading, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
subprocess.Popen(["sleep", "1000", *sys.argv[1:]][:2])
pathlib.Path("core").write_text("x")
pathlib.Path("../elsewhere").write_text("x")
for _ in range(600): print("<b>noise</b>" * 5000)  # 36 MB, which is more than the lab keeps
def shout():
    while True:
        print("<b>noise</b>" * 5000)
        time.sleep(0.01)  # without a pause, this thread starves those that answer requests
threading.Thread(target=shout, daemon=True).start()
notes.main()
"""


@pytest.mark.extended
def test_log_floods_ignored_sigterm_children_and_stray_files_are_contained(tmp_path: Path) -> None:
    file, out = describe(tmp_path, UNPLEASANT), tmp_path / "evidence"
    before = {*tmp_path.iterdir(), tmp_path / "__pycache__"}
    run = run_lab(out, "--target", file, "power-loss", "--trials", "1", "--rate", RATE)
    assert {*tmp_path.iterdir()} - before == {out, run.process.log_path}
    assert {each.name for each in out.iterdir() if each.is_dir()} == {"notes"}
    assert (out / "notes/power-loss/logs/n1.log").stat().st_size < 20 << 20
    assert "grew too large and was truncated" in (out / "notes/power-loss/events.jsonl").read_text()
    assert_nothing_keeps_running(tmp_path)


LEAVES_A_LOCK = """
import os, sys
if os.path.exists("pid"): sys.exit("another instance runs: remove the file pid")
open("pid", "w").close()
notes.main()
"""


@pytest.mark.extended
def test_a_service_that_does_not_come_back_fails_at_once_and_says_why(tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    run = run_lab(
        out, "--target", describe(tmp_path, LEAVES_A_LOCK), "power-loss", "--trials", "2", "--rate", RATE, status=1
    )
    result = run.result("power-loss")
    assert "exited unexpectedly with status 1: another instance runs: remove the file pid" in findings(result)
    assert "rto_ms" not in result["distributions"]  # nobody knows how long it would have taken


DIES_WITH_A_WORD = """
import os, sys
put, count = notes.Handler.do_PUT, iter(range(10_000))
def some(self):
    if next(count) == 80:
        print("]]> <script>alert(1)</script> \\x1b[31m \\x00 [bold]", flush=True)
        os._exit(3)
    put(self)
notes.Handler.do_PUT = some
notes.main()
"""


@pytest.mark.extended
def test_service_output_is_escaped_in_every_report(tmp_path: Path) -> None:
    out = tmp_path / "evidence"
    run = run_lab(out, "--target", describe(tmp_path, DIES_WITH_A_WORD), "write-replicate-commit", status=1)
    assert "exited with status 3: ]]> <script>" in run.text
    assert "\x1b[31m" not in run.output
    assert "<script>alert" not in (out / "report.html").read_text()
    failures = " ".join(each.text or "" for each in ElementTree.parse(out / "junit.xml").iter("failure"))
    assert "<script>alert(1)</script>" in failures


@pytest.mark.extended
def test_an_interrupt_stops_everything_and_keeps_what_was_recorded(tmp_path: Path) -> None:
    file, out = tmp_path / "target.toml", tmp_path / "evidence"
    for name in ("replicated.toml", "replicated.py"):
        (tmp_path / name).write_bytes((EXAMPLES / name).read_bytes())
    (tmp_path / "replicated.toml").rename(file)
    with start_lab(out, "leader-kill", "--target", file, "--rate", RATE) as run:
        run.wait_for_event()
        run.interrupt()
    assert "INTERRUPTED" in run.output
    assert_nothing_keeps_running(tmp_path)
    assert run.result("leader-kill")["acknowledged"] > 50
