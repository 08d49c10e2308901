#!/usr/bin/env python3
"""At a release: store what its users store, and pack it for `test_released.py`, which later versions must pass.

    .venv/bin/python tests/released/make_data.py                # writes data/VERSION/…; this takes a few minutes
    .venv/bin/python tests/released/make_data.py COMPONENT ...  # only those whose format is new or has changed

Everything is made as a user would: with `./dev plasma`, over HTTP, with etcdctl and pg_dump. A cluster keeps its
addresses for ever, so every release takes new ones.
"""

import hashlib
import importlib
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
import urllib.request
from pathlib import Path

from archives import pack
from components import COMPONENTS
from components.common import Cloud, forget_settings, last_logs
from core.keys import b64, describe, listing
from user_machine import PLASMA, Machine, Postgres, Wrong, ask, free_port, request, wait_for

from plasmacloud import __version__

HERE = Path(__file__).resolve().parent
FOREVER = 36500  # days


def put(url, key, value, tls=None, **more):
    return int(ask(f"{url}/v3/kv/put", {"key": b64(key), "value": b64(value), **more}, tls)["header"]["revision"])


def delete(url, key, end=None):
    return ask(f"{url}/v3/kv/deleterange", {"key": b64(key), **({"range_end": b64(end)} if end else {})})


def op_put(key, value):
    return {"requestPut": {"key": b64(key), "value": b64(value)}}


def start_three(machine, folder, net):
    """Three founders; returns processes and expected.json's description of them."""
    about = {"founders": {f"n{i}": f"127.91.{net}.{i}:14380" for i in (1, 2, 3)}}
    about["members"] = {name: [peer.replace(":14380", ":14379"), peer] for name, peer in about["founders"].items()}
    founders = ",".join(f"{name}={peer}" for name, peer in about["founders"].items())
    running = {
        name: machine.serve(
            name,
            "--data-dir",
            folder / name,
            "--listen-client",
            client,
            "--listen-peer",
            peer,
            "--initial-cluster",
            founders,
        )
        for name, (client, peer) in about["members"].items()
    }
    for name, (client, _) in about["members"].items():
        wait_for(f"{name} serves", lambda client=client: request(f"http://{client}/health")[0] == 200, running[name])
    return running, about


def members(client):
    said = ask(f"http://{client}/v3/cluster/member/list", {})["members"]
    done = len(said) == 3 and all(member.get("name") and not member.get("isLearner") for member in said)
    return {member["name"]: member["ID"] for member in said} if done else None


def stopped_cluster(machine, folder, target, net):
    """All that a store does, a member that leaves and one that joins; and its snapshots."""
    running, about = start_three(machine, folder, net)
    url = f"http://127.91.{net}.1:14379"
    for number in range(60):
        put(url, f"config/{number:03d}", f"value {number}")
    for number in [*range(0, 60, 3), *range(0, 60, 12)]:
        put(url, f"config/{number:03d}", f"another value {number}")
    for number in range(5, 60, 11):
        delete(url, f"config/{number:03d}")
    put(url, "config/005", "born again")
    for key, value in (
        ("empty", ""),
        ("ключ/ß/🔑/漢字", "значение ✓"),
        (b"\0\0", b"\0"),
        (b"\xff" * 20, b"\xff\xfe"),
        (b"k" * 400, "a long key"),
    ):
        put(url, key, value)
    for number in range(40):
        noise = hashlib.sha256(b"%d" % number).digest()
        put(url, noise[: 1 + number % 31], noise * (number % 3))
    put(url, "large", "".join(f"line {n:07d} of a value of a mebibyte\n" for n in range(30000))[: 1 << 20])
    lock = {
        "compare": [{"key": b64("lock"), "target": "VERSION", "version": 0}],
        "success": [op_put("lock", "n1"), op_put("since", "now")],
        "failure": [op_put("loser", "n2"), {"requestTxn": {"success": [op_put("nested", "yes")]}}],
    }
    assert ask(f"{url}/v3/kv/txn", lock).get("succeeded")
    assert not ask(f"{url}/v3/kv/txn", lock).get("succeeded")
    ask(f"{url}/v3/kv/txn", {"success": [op_put(f"bulk/{n:03d}", str(n)) for n in range(100)]})
    assert delete(url, "bulk/", "bulk0")["deleted"] == "100"
    ask(f"{url}/v3/kv/txn", {"success": [op_put(f"bulk/{n:03d}", str(n)) for n in range(0, 100, 7)]})
    compacted = listing(url)[0] - 40
    ask(f"{url}/v3/kv/compaction", {"revision": compacted, "physical": True})
    past = [compacted, *(put(url, "counter", str(number)) for number in range(30))][::15]

    machine.plasma("chainfire", "member", "remove", "n2", "--endpoints", url[7:])
    running["n2"].wait(30)
    machine.started.remove(running["n2"])
    shutil.rmtree(folder / "n2")
    del about["members"]["n2"]
    client, peer = about["members"]["n4"] = [f"127.91.{net}.4:14379", f"127.91.{net}.4:14380"]
    machine.serve(
        "n4", "--data-dir", folder / "n4", "--listen-client", client, "--listen-peer", peer, "--join", url[7:]
    )
    wait_for("n4 serves", lambda: request(f"http://{client}/health")[0] == 200)
    about["member_ids"] = wait_for("n4 votes", lambda: members(client))
    for number in range(20):
        put(f"http://{client}", f"after/{number:02d}", f"with n4 {number}")
    content = describe(url, past)
    for other, _ in about["members"].values():
        wait_for("all are equal", lambda other=other: describe(f"http://{other}", past) == content)

    saved = machine.folder / "snapshots"
    saved.mkdir()
    machine.plasma("chainfire", "snapshot", "save", saved / "plasma.snapshot", "--endpoints", url[7:])
    etcdctl = shutil.which("etcdctl") or str(machine.checkout / ".venv/bin/etcdctl")
    subprocess.run(
        [etcdctl, "--endpoints", client, "snapshot", "save", saved / "etcdctl.snapshot"],
        check=True,
        capture_output=True,
        env={**os.environ, "ETCDCTL_API": "3"},
    )
    status = {}
    for file in sorted(saved.iterdir()):
        status[file.name] = json.loads(machine.plasma("chainfire", "snapshot", "status", file, "-o", "json"))
        del status[file.name]["file"]
    machine.stop()
    pack(folder, target / "cluster-stopped", "cluster", {**about, **content})
    pack(saved, target / "snapshots", "snapshots", {"snapshots": status, **content})


def killed_cluster(machine, folder, target, net):
    """SIGKILL of all members while 24 clients write."""
    running, about = start_three(machine, folder, net)
    about["member_ids"] = wait_for("all vote", lambda: members(f"127.91.{net}.1:14379"))
    acknowledged, unknown, hurry = {}, {}, threading.Event()

    def write(client):
        url = f"http://127.91.{net}.{1 + client % 3}:14379"
        for number in range(10000):
            key, value = f"w{client}/{number:04d}", f"{client}.{number}"
            unknown[b64(key)] = b64(value)
            try:
                revision = put(url, key, value)
            except (OSError, Wrong):
                return
            acknowledged[b64(key)] = [unknown.pop(b64(key)), revision]
            hurry.wait(0.03)

    writers = [threading.Thread(target=write, args=(client,)) for client in range(24)]
    for writer in writers:
        writer.start()
    time.sleep(0.8)
    hurry.set()
    time.sleep(0.15)
    for process in running.values():
        os.kill(process.pid, signal.SIGKILL)
    for waited in (*writers, machine.started.pop(), machine.started.pop(), machine.started.pop()):
        waited.join(30) if isinstance(waited, threading.Thread) else waited.wait()
    pack(
        folder, target / "cluster-killed", "killed cluster", {**about, "acknowledged": acknowledged, "unknown": unknown}
    )


def tls_member(machine, folder, target):
    pki, port = folder / "pki", free_port()
    machine.plasma("pki", "init", pki, "--days", FOREVER)
    machine.plasma("pki", "issue", "n1", "--dir", pki, "--host", "127.0.0.1", "--days", FOREVER - 1)
    machine.plasma("pki", "issue", "operator", "--dir", pki, "--client", "--days", FOREVER - 1)
    machine.serve(
        "n1",
        "--data-dir",
        folder / "n1",
        "--tls",
        pki,
        "--client-auth",
        "--listen-client",
        f"127.0.0.1:{port}",
        "--listen-peer",
        f"127.0.0.1:{free_port()}",
    )
    tls = ssl.create_default_context(cafile=pki / "ca.crt")
    tls.load_cert_chain(pki / "operator.crt", pki / "operator.key")
    url = f"https://127.0.0.1:{port}"
    wait_for("n1 serves", lambda: request(f"{url}/health", tls=tls)[0] == 200)
    for number in range(20):
        put(url, f"secret/{number % 13}", f"of {number}", tls)
    content = describe(url, [10], tls)
    machine.stop()
    pack(folder, target / "member-tls", "TLS member", content)


def up_folder(machine, folder, target, port):
    """Create the folder of `plasma up --tls`, which renews its node certificates itself."""
    data = folder / "plasma-data"
    up = machine.start("up", [*PLASMA, "up", "--data-dir", str(data), "--port-base", str(port), "--tls", "-o", "json"])
    wait_for("the cluster is ready", lambda: "The cluster is ready" in up.log.read_text(), up)
    tls = ssl.create_default_context(cafile=data / "pki/ca.crt")
    tls.load_cert_chain(data / "pki/client.crt", data / "pki/client.key")
    for number in range(25):
        put(f"https://127.0.0.1:{port + number % 3 * 10}", f"first/{number % 9}", f"steps {number}", tls)
    content = describe(f"https://127.0.0.1:{port}", [12], tls)
    machine.stop()
    for log in data.glob("*.log"):
        log.unlink()
    pack(folder, target / "up-tls", "up", {"port": port, **content})


def election(machine, folder, target):
    """A failover that was ordered, one after a crash, a second election that is held off; as backup and as SQL."""
    postgres, urls, servers = Postgres(machine), {}, {}

    def serve(name, election):
        http = f"127.0.0.1:{free_port()}"
        urls[name], words = (
            f"http://{http}",
            ["--id", name, "--listen", http, "--backend", postgres.url(), "--election", election],
        )
        servers[name] = machine.start(name, [*PLASMA, "election", "serve", *words])
        wait_for(f"{name} answers", lambda: request(f"{urls[name]}/readyz")[0] == 200, servers[name])

    def leader(*names):
        return wait_for(
            "one leads",
            lambda: next((n for n in names if request(f"{urls[n]}/v1/health/write-ready")[0] == 200), None),
        )

    def write(name, key, value):
        data = json.dumps({"value": value}).encode()
        asked = urllib.request.Request(
            f"{urls[name]}/v1/probe/{urllib.parse.quote(key)}", data, {"content-type": "application/json"}, method="PUT"
        )
        wait_for("a write", lambda: urllib.request.urlopen(asked, timeout=5).status == 200)

    serve("e1", "default")
    write(leader("e1"), "größe", "1 ✓")
    serve("e2", "default")
    wait_for("both take part", lambda: len(request(f"{urls['e1']}/v1/ha/nodes")[1]) == 2)
    machine.plasma("ha", "failover", "trigger", "--operator", "ann", "--reason", "new kernel", "--server", urls["e1"])
    write(leader("e2"), "greeting", "hello")
    servers["e2"].kill()
    servers["e2"].wait()
    machine.started.remove(servers["e2"])
    leader("e1")
    serve("s1", "scheduler")
    leader("s1")
    words = ["--strategy", "manual-reconcile", "--operator", "bob", "--reason", "looking at it", "--force"]
    machine.plasma("ha", "split-brain", "recover", *words, "--server", urls["s1"])
    machine.stop(servers["e1"], servers["s1"])

    saved = machine.folder / "backup"
    saved.mkdir()
    machine.plasma("ha", "backup", "create", saved / "ha.backup", "--backend", postgres.url())
    dump = [postgres.programs / "pg_dump", "--inserts", "--no-owner", "--no-privileges", postgres.url()]
    sql = subprocess.run(dump, capture_output=True, text=True, check=True).stdout
    # Older servers load it, too: without psql's own commands, and without a setting that came with version 17.
    (folder / "tables.sql").write_text(re.sub(r"^(\\(un)?restrict|SET transaction_timeout).*\n", "", sql, flags=re.M))
    tables = {}
    for table in ("leader_epochs", "ha_audit", "quorum_transitions", "ha_probe", "election_holds"):
        rows = json.loads(postgres.sql(f"SELECT json_agg(t) FROM {table} AS t"))
        tables[table] = [{column: value for column, value in row.items() if column != "id"} for row in rows]
    epochs = dict(json.loads(postgres.sql("SELECT json_agg(json_build_array(election, epoch)) FROM leadership_state")))
    probes = {row["key"]: row["value"] for row in tables["ha_probe"]}
    postgres.stop(machine)
    fence = (  # as documented
        "SELECT epoch FROM leadership_state "
        "WHERE election = %(election)s AND timeline = %(timeline)s AND epoch = %(epoch)s FOR SHARE"
    )
    pack(
        folder,
        target / "election-tables",
        "election tables",
        {"election": "default", "epoch": epochs["default"], "fence_sql": fence, "probes": probes, "tables": tables},
    )
    pack(saved, target / "election-backup", "election backup", {"epochs": epochs, "tables": tables})


def lab(machine, folder, target):
    """A small run that passed; and histories: one of its own, and such as others publish."""
    evidence, histories = folder / "evidence", machine.folder / "histories"
    words = ["leader-kill", "val13", "--quick", "--trials", 2, "--rate", 100, "--seed", 7]
    subprocess.run(
        [machine.checkout / ".venv/bin/plasma", "lab", "run", *map(str, words), "--out", "evidence"],
        cwd=folder,
        check=True,
        stdout=subprocess.DEVNULL,
    )
    log = evidence / "val13/logs/postgres-initdb.log"  # names this machine's user and folders
    log.write_text(
        re.sub(r"by user \S+\.", 'by user "plasma".', re.sub(r"/\S*/(?=evidence|pg_ctl)", "", log.read_text()))
    )
    lines = [line[66:] for line in (evidence / "MANIFEST.sha256").read_text().splitlines()]
    sums = [f"{hashlib.sha256((evidence / name).read_bytes()).hexdigest()}  {name}\n" for name in lines]
    (evidence / "MANIFEST.sha256").write_text("".join(sums))
    report = machine.plasma("lab", "report", evidence)
    says = [
        re.search(r"[\d,]+ acknowledged writes, 0 lost", report)[0],
        "2 of 2 scenarios passed",
        "the evidence is intact",
    ]

    histories.mkdir()
    own = (evidence / "chainfire/leader-kill/registers.jsonl").read_text().splitlines(keepends=True)
    (histories / "registers.jsonl").write_text("".join(own[:150]))
    jepsen = "INFO  jepsen.util - {} :{} :{} {}\n".format
    good = [
        (0, "invoke", "write", 3),
        (1, "invoke", "read", "nil"),
        (1, "ok", "read", "nil"),
        (0, "ok", "write", 3),
        (2, "invoke", "cas", "[3 4]"),
        (1, "invoke", "cas", "[1 2]"),
        (1, "fail", "cas", "[1 2]"),
        (2, "ok", "cas", "[3 4]"),
        (3, "invoke", "write", 0),
        (3, "info", "write", ":timed-out"),
        (0, "invoke", "read", "nil"),
        (0, "ok", "read", 4),
        (1, "invoke", "read", "nil"),
        (1, "ok", "read", 0),
    ]
    stale = [
        (0, "invoke", "write", 1),
        (0, "ok", "write", 1),
        (1, "invoke", "write", 2),
        (1, "ok", "write", 2),
        (0, "invoke", "read", "nil"),
        (0, "ok", "read", 1),
    ]
    (histories / "jepsen.log").write_text("".join(jepsen(*event) for event in good))
    (histories / "stale.log").write_text("".join(jepsen(*event) for event in stale))
    edn = '{{:process {}, :type :{}, :f :{}, :key "0", :value {}}}\n'.format
    text = [
        (1, "invoke", "append", '"x "'),
        (2, "invoke", "append", '"y "'),
        (2, "ok", "append", '"y "'),
        (1, "ok", "append", '"x "'),
        (0, "invoke", "get", "nil"),
        (0, "ok", "get", '"x y "'),
    ]
    (histories / "text.edn").write_text("".join(edn(*event) for event in text))
    answers = {}
    for name, code in (("registers.jsonl", 0), ("jepsen.log", 0), ("stale.log", 1), ("text.edn", 0)):
        flags = ["--model", "text"] if name == "text.edn" else []
        said = machine.plasma("lab", "check-history", histories / name, *flags, codes=(code,)).splitlines()[-1]
        answers[name] = [code, said.partition(" keys")[0], *flags]
    pack(folder, target / "lab-evidence", "evidence", {"scenarios": "leader-kill and val13", "says": says})
    pack(histories, target / "lab-histories", "histories", {"histories": answers})


def component(name, target):
    """Store the data of one component and pack it into ``target``."""
    with tempfile.TemporaryDirectory(prefix="made-") as top:
        forget_settings(Path(top, "home"))
        cloud = Cloud(Path(top), Path.cwd(), __version__)
        try:
            expected = importlib.import_module(f"components.{name}").make(cloud)
        except Exception as error:
            error.add_note(last_logs(cloud.folder))
            raise
        finally:
            cloud.stop(clean=False)
        for file in [*cloud.data.rglob("*")]:
            if file.is_socket() or file.is_fifo():
                file.unlink()
        pack(cloud.data, target, name, expected)


def main(names):
    version = __version__
    target = HERE / "data" / version
    if target.exists():
        raise SystemExit(f"{target} exists; the data of a release is never made again")
    others = "".join(file.read_text() for file in HERE.glob("data/**/expected.json") if target not in file.parents)
    net = max(map(int, re.findall(r"127\.91\.(\d+)\.", others)), default=0) + 1
    port = max(map(int, re.findall(r"^ \"port\": (\d+)", others, re.M)), default=9270) + 40
    rooms = [(stopped_cluster, net), (killed_cluster, net + 1), (tls_member,), (up_folder, port), (election,), (lab,)]
    for make, *more in () if names else rooms:
        with tempfile.TemporaryDirectory(prefix="make-data-") as top:
            folder = Path(top) / "content"
            folder.mkdir()
            machine = Machine(Path(top), Path.cwd())
            try:
                make(machine, folder, target, *more)
            finally:
                machine.stop(clean=False)
    for name in names or COMPONENTS:
        component(name, target / name)


if __name__ == "__main__":
    main(sys.argv[1:])
