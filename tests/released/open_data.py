#!/usr/bin/env python3
"""Open what users stored with released versions, with the PlasmaCloud of the checkout in the current folder.

    python tests/released/open_data.py [NAME ...]      # from the project's root

Every folder below data/ with an expected.json is an archive: content.tar.xz is what a user had, expected.json what must
be found in it. Each is unpacked into a temporary folder and opened only by what users have: `./dev plasma`, HTTP, SQL.
Prints a line for each, then a summary; exit status 0 only if all of them open whole. Needs python3 and nothing else.

The founders' addresses are part of a cluster's identity. Those here are on 127.91.0.0/16, where nobody else listens, so
they need not be rewritten; two runs at once wait for each other.
"""

import base64
import contextlib
import hashlib
import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tarfile
import tempfile
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

from user_machine import (
    Machine,
    Postgres,
    Wrong,
    ask,
    die_with_parent,
    free_port,
    request,
    wait_for,
)

HERE = Path(__file__).resolve().parent
LIMIT_S = 100.0  # for everything
AT_ONCE = 3
TURNSTILE = ("127.91.0.1", 14399)


# --- ChainFire --------------------------------------------------------------------------------------------------------


def b64(data):
    return base64.b64encode(data if isinstance(data, bytes) else data.encode()).decode()


def listing(url, tls=None, revision=0):
    """(revision, {key: record}) of everything. Keys and short values are base64, long values their SHA-256."""
    said = ask(f"{url}/v3/kv/range", {"key": b64(b"\0"), "range_end": b64(b"\0"), "revision": revision}, tls)
    found = {}
    for kv in said.get("kvs", []):
        value = kv.get("value", "")
        if len(value) > 200:
            value = "sha256 " + hashlib.sha256(base64.b64decode(value)).hexdigest()
        numbers = [int(kv.get(name, 0)) for name in ("create_revision", "mod_revision", "version", "lease")]
        found[kv["key"]] = [value, *numbers]
    if len(found) != int(said.get("count", 0)):
        raise Wrong(f"{url}: {len(found)} of {said.get('count')} keys")
    return int(said["header"]["revision"]), found


def digest(found):
    return hashlib.sha256(json.dumps(found, sort_keys=True).encode()).hexdigest()


def hash_kv(url, revision, tls=None):
    said = ask(f"{url}/v3/maintenance/hash", {"revision": revision}, tls)
    return [said["hash"], int(said.get("compact_revision", 0))]


def describe(url, past=(), tls=None):
    """What `check_content` looks for: everything that is stored now, and what it was at earlier revisions."""
    revision, found = listing(url, tls)
    return {
        "revision": revision,
        "hash_kv": hash_kv(url, revision, tls),
        "past": {str(at): digest(listing(url, tls, at)[1]) for at in past},
        "keys": found,  # [value, create revision, mod revision, version, lease]
    }


def check_content(url, expected, tls=None):
    revision, found = listing(url, tls)
    compare_keys(found, expected["keys"])
    if revision != expected["revision"]:
        raise Wrong(f"revision {revision}, stored was {expected['revision']}")
    hashed = hash_kv(url, revision, tls)
    if hashed != expected["hash_kv"]:
        raise Wrong(f"HashKV {hashed}, stored was {expected['hash_kv']}")
    for at, before in expected["past"].items():
        if digest(listing(url, tls, int(at))[1]) != before:
            raise Wrong(f"the state as of revision {at} is another one")
    compacted = expected["hash_kv"][1]
    if compacted > 1 and request(f"{url}/v3/kv/range", {"key": "AA==", "revision": compacted - 1}, tls)[0] == 200:
        raise Wrong(f"revision {compacted - 1} can be read, although {compacted} was compacted")


def compare_keys(found, expected):
    for key in sorted(found.keys() | expected.keys()):
        if found.get(key) != expected.get(key):
            shown = base64.b64decode(key).decode(errors="backslashreplace")[:60]
            raise Wrong(f"key {shown!r} is {found.get(key, 'missing')}, stored was {expected.get(key, 'nothing')}")


def check_writable(url, revision, tls=None):
    said = ask(f"{url}/v3/kv/put", {"key": b64("released-data"), "value": b64("opened")}, tls)
    if int(said["header"]["revision"]) != revision + 1:
        raise Wrong(f"the first write has revision {said['header']['revision']} after {revision}")


def start_cluster(machine, expected):
    """All members of a cluster, as they were started by their user; returns URLs by name."""
    founders = ",".join(f"{name}={peer}" for name, peer in expected["founders"].items())
    running = {}
    for name, (client, peer) in expected["members"].items():
        flags = ["--data-dir", machine.folder / name, "--listen-client", client, "--listen-peer", peer]
        joined = name not in expected["founders"]
        others = [other for other, _ in expected["members"].values() if other != client]
        flags += ["--join", others[0]] if joined else ["--initial-cluster", founders]
        running[name] = machine.serve(name, *flags)
    urls = {name: f"http://{client}" for name, (client, _) in expected["members"].items()}
    for name, url in urls.items():
        wait_for(f"{name} serves", lambda url=url: request(f"{url}/health")[0] == 200, running[name])
    said = ask(f"{next(iter(urls.values()))}/v3/cluster/member/list", {})
    found = {member.get("name"): member["ID"] for member in said["members"]}
    if found != expected["member_ids"]:
        raise Wrong(f"the members are {found}, stored was {expected['member_ids']}")
    return urls


def open_cluster(machine, expected):
    """A cluster that was stopped in good order: every member has everything."""
    urls = start_cluster(machine, expected)
    for url in urls.values():
        check_content(url, expected)
    check_writable(url, expected["revision"])
    machine.stop()
    return f"{len(urls)} members, {len(expected['keys'])} keys, revision {expected['revision']}"


def open_killed_cluster(machine, expected):
    """A cluster that was killed under load: every acknowledged write is there, and nothing that nobody wrote."""
    urls = start_cluster(machine, expected)
    acknowledged, unknown = expected["acknowledged"], expected["unknown"]
    seen = []
    for name, url in urls.items():
        revision, found = listing(url)
        held = {key: [record[0], record[2]] for key, record in found.items()}
        lost = [key for key, write in acknowledged.items() if held.get(key) != write]
        if lost:
            first = base64.b64decode(lost[0]).decode()
            raise Wrong(
                f"{name} lacks {len(lost)} acknowledged writes, the first is {first!r}: "
                f"{held.get(lost[0], 'missing')}, acknowledged was {acknowledged[lost[0]]}"
            )
        strange = [key for key in held if key not in acknowledged and unknown.get(key) != held[key][0]]
        if strange:
            raise Wrong(f"{name} has {len(strange)} keys that nobody wrote: {base64.b64decode(strange[0])!r}")
        seen.append((revision, hash_kv(url, revision), digest(found)))
    if any(other != seen[0] for other in seen):
        raise Wrong(f"the members differ: {seen}")
    check_writable(url, revision)
    machine.stop()
    return f"{len(urls)} members, {len(acknowledged)} acknowledged writes, {len(found) - len(acknowledged)} open ones"


def open_tls_member(machine, expected):
    pki, port = machine.folder / "pki", free_port()
    for name in ("n1.key", "operator.key", "ca.key"):
        (pki / name).chmod(0o600)
    tls = ssl.create_default_context(cafile=pki / "ca.crt")
    tls.load_cert_chain(pki / "operator.crt", pki / "operator.key")
    member = machine.serve(
        "n1",
        "--data-dir",
        machine.folder / "n1",
        "--tls",
        pki,
        "--client-auth",
        "--listen-client",
        f"127.0.0.1:{port}",
        "--listen-peer",
        f"127.0.0.1:{free_port()}",
    )
    url = f"https://127.0.0.1:{port}"
    wait_for("n1 serves", lambda: request(f"{url}/health", tls=tls)[0] == 200, member)
    check_content(url, expected, tls)
    check_writable(url, expected["revision"], tls)
    machine.plasma("pki", "issue", "later", "--dir", pki, "--client")  # the authority can be used, too
    files = ["--cacert", pki / "ca.crt", "--cert", pki / "later.crt", "--key", pki / "later.key"]
    got = machine.plasma("kv", "get", "released-data", "--endpoints", f"127.0.0.1:{port}", *files)
    if "opened" not in got:
        raise Wrong(f"a new client certificate of the old authority reads {got!r}")
    machine.stop()
    return f"{len(expected['keys'])} keys, revision {expected['revision']}, and its authority"


def open_up(machine, expected):
    """The folder of `plasma up`: cluster, addresses and certificates."""
    folder = machine.folder / "plasma-data"
    for key in folder.rglob("*.key"):
        key.chmod(0o600)
    up = machine.start(
        "up", ["./dev", "plasma", "up", "--data-dir", str(folder), "--ready-timeout", "60s", "-o", "json"]
    )
    wait_for("the cluster is ready", lambda: "The cluster is ready" in up.log.read_text(), up)
    text = up.log.read_text()
    facts = json.JSONDecoder().raw_decode(text[text.index("{\n") :])[0]
    tls = ssl.create_default_context(cafile=facts["cacert"])
    tls.load_cert_chain(facts["cert"], facts["key"])
    for node in facts["nodes"]:
        check_content(f"https://{node['client']}", expected, tls)
    machine.stop()
    return f"{len(facts['nodes'])} nodes with TLS, {len(expected['keys'])} keys, revision {expected['revision']}"


def open_snapshots(machine, expected):
    """Each file is checked, restored into a new cluster, and served."""
    for number, (name, status) in enumerate(expected["snapshots"].items(), 1):
        file, folder = machine.folder / name, machine.folder / f"r{number}"
        said = json.loads(machine.plasma("chainfire", "snapshot", "status", file, "-o", "json"))
        for field, value in status.items():
            if said.get(field) != value:
                raise Wrong(f"{name}: {field} is {said.get(field)}, stored was {value}")
        flags = [
            "--name",
            folder.name,
            "--data-dir",
            folder,
            "--listen-peer",
            f"127.0.0.1:{free_port()}",
            "--cluster-token",
            f"again-{number}",
        ]
        machine.plasma("chainfire", "snapshot", "restore", file, *flags)
        port = free_port()
        member = machine.serve(*flags[1:], "--listen-client", f"127.0.0.1:{port}")
        url = f"http://127.0.0.1:{port}"
        wait_for(f"a member with {name} serves", lambda url=url: request(f"{url}/health")[0] == 200, member)
        check_content(url, expected)
        check_writable(url, expected["revision"])
        machine.stop(member)
    return f"{len(expected['snapshots'])} files, {len(expected['keys'])} keys, revision {expected['revision']}"


# --- election ---------------------------------------------------------------------------------------------------------


def check_rows(postgres, tables):
    """Every row that was stored is there, with every column; there may be more of both."""
    for table, rows in tables.items():
        there = json.loads(postgres.sql(f"SELECT coalesce(json_agg(t), '[]') FROM {table} AS t"))
        for row in rows:
            if not any(all(other.get(column, other) == value for column, value in row.items()) for other in there):
                raise Wrong(f"{table} lacks {json.dumps(row)}")


def open_tables(machine, expected):
    """A database that servers of the old version have used: a server of this one goes on there."""
    postgres = Postgres(machine)
    postgres.sql((machine.folder / "tables.sql").read_text())
    election, number = expected["election"], expected["epoch"]
    if postgres.sql(f"SELECT epoch FROM leadership_state WHERE election = '{election}'") != str(number):
        raise Wrong("the dump was not loaded as it was written")
    port = free_port()
    server = machine.start(
        "server",
        [
            "./dev",
            "plasma",
            "election",
            "serve",
            "--id",
            "later",
            "--listen",
            f"127.0.0.1:{port}",
            "--backend",
            postgres.url(),
            "--election",
            election,
        ],
    )
    url = f"http://127.0.0.1:{port}"

    def leading():
        said = request(f"{url}/v1/ha/status")[1]
        return said if said["role"] == "leader" and said["write_ready"] else None

    epoch = wait_for("a server leads", leading, server)["epoch"]
    if int(epoch.partition(".")[2]) != number + 1:
        raise Wrong(f"the next epoch is {epoch}, the last one was {number}")
    check_rows(postgres, expected["tables"])
    for key, value in expected["probes"].items():
        status, said = request(f"{url}/v1/probe/{urllib.parse.quote(key)}")
        if status != 200 or said["value"] != value:
            raise Wrong(f"/v1/probe/{key} answers {status} {said}, stored was {value!r}")
    timeline, _, newest = epoch.partition(".")
    fence = expected["fence_sql"] % {"election": f"'{election}'", "timeline": timeline, "epoch": newest}
    if postgres.sql(fence) != newest:
        raise Wrong(f"the documented fence refuses the newest epoch {epoch}")
    machine.stop(server)
    postgres.stop(machine)
    return f"{sum(map(len, expected['tables'].values()))} rows, then epoch {epoch}"


def open_backup(machine, expected):
    """`plasma ha backup restore` into an empty database."""
    postgres = Postgres(machine)
    words = ["--backend", postgres.url(), "--operator", "ann", "--reason", "released-data", "-o", "json"]
    said = json.loads(machine.plasma("ha", "backup", "restore", machine.folder / "ha.backup", *words))
    found = {plan["election"]: plan["backup_epoch"] for plan in said["elections"]}
    if found != expected["epochs"]:
        raise Wrong(f"epochs {found}, stored was {expected['epochs']}")
    for plan in said["elections"]:
        now = int(postgres.sql(f"SELECT epoch FROM leadership_state WHERE election = '{plan['election']}'"))
        if now <= plan["backup_epoch"]:
            raise Wrong(f"{plan['election']} is at epoch {now} after a restore of {plan['backup_epoch']}")
    check_rows(postgres, expected["tables"])
    postgres.stop(machine)
    return f"{len(found)} elections, {sum(map(len, expected['tables'].values()))} rows"


# --- the lab ----------------------------------------------------------------------------------------------------------


def open_evidence(machine, expected):
    """`plasma lab report` comes to the same verdict, and says that the evidence is intact."""
    said = machine.plasma("lab", "report", machine.folder / "evidence", "--html", machine.folder / "again.html")
    for words in expected["says"]:
        if words not in said:
            raise Wrong(f"the report does not say {words!r}")
    return f"{expected['scenarios']} judged again, intact"


def open_histories(machine, expected):
    for name, (code, answer, *flags) in expected["histories"].items():
        said = machine.plasma("lab", "check-history", machine.folder / name, *flags, codes=(code,))
        if answer not in said:
            raise Wrong(f"{name}: {said.strip().splitlines()[-1]}, and it is {answer!r}")
    return f"{len(expected['histories'])} files, each with its answer"


KINDS = {
    "cluster": open_cluster, "killed cluster": open_killed_cluster, "TLS member": open_tls_member, "up": open_up,
    "snapshots": open_snapshots, "election tables": open_tables, "election backup": open_backup,
    "evidence": open_evidence, "histories": open_histories,
}  # fmt: skip


# --- all of them ------------------------------------------------------------------------------------------------------


def unpack(archive, folder, sizes):
    """Log segments are mostly zeros, and packed as holes: each must come out at its full size."""
    with tarfile.open(archive / "content.tar.xz") as content:
        content.extractall(folder, **({"filter": "data"} if hasattr(tarfile, "data_filter") else {}))
    found = {str(path.relative_to(folder)): path.stat().st_size for path in folder.rglob("*") if path.is_file()}
    if found != sizes:
        wrong = sorted(name for name in found.keys() | sizes.keys() if found.get(name) != sizes.get(name))
        raise Wrong(f"not unpacked whole: {', '.join(wrong[:3])}")


def open_one(archive, folder):
    """In a process of its own. Prints one line; exit status 0: it opened whole."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    machine, began = Machine(folder, Path.cwd()), time.monotonic()
    try:
        expected = json.loads((archive / "expected.json").read_text())
        unpack(archive, folder, expected["files"])
        line, code = KINDS[expected["kind"]](machine, expected), 0
    except Exception as error:  # noqa: BLE001 - whatever it is, it is the answer
        line, code = f"FAILED: {error if isinstance(error, Wrong) else repr(error)}", 1
    finally:
        with contextlib.suppress(Wrong):
            machine.stop(clean=False)
    print(f"{line} ({time.monotonic() - began:.1f} s)".replace(str(folder), "…"))
    return code


def take_turns():
    """Whoever holds this address is the one run that uses the archives' addresses; it is free with the process."""
    turn = socket.socket()
    for _ in range(600):
        try:
            turn.bind(TURNSTILE)
            return turn
        except OSError:
            time.sleep(0.2)
    sys.exit("released data: another run does not end")


def main(names):
    if not os.access("dev", os.X_OK):
        sys.exit("released data: run it in a checkout of PlasmaCloud, where ./dev is")
    archives = {
        str(file.parent.relative_to(HERE / "data")): file.parent for file in sorted(HERE.glob("data/**/expected.json"))
    }
    chosen = {name: archives[name] for name in names or archives if name in archives}
    if len(chosen) < max(1, len(names)):
        sys.exit(f"released data: there are {', '.join(archives) or 'no archives'}")
    subprocess.run(["./dev", "plasma", "version"], stdout=subprocess.DEVNULL, check=True)  # sets .venv up, if need be
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    turn, end = take_turns(), time.monotonic() + LIMIT_S
    waiting, running, good = list(chosen.items()), {}, 0
    with tempfile.TemporaryDirectory(prefix="released-data-") as top, turn:
        try:
            while waiting or running:
                while waiting and len(running) < AT_ONCE:
                    name, archive = waiting.pop(0)
                    folder = Path(top) / name
                    folder.mkdir(parents=True)
                    running[name] = subprocess.Popen(
                        [sys.executable, __file__, "--one", archive, folder],
                        text=True,
                        stdout=subprocess.PIPE,
                        preexec_fn=die_with_parent,
                    )
                for name, process in list(running.items()):
                    late = time.monotonic() > end
                    if late and process.poll() is None:
                        process.terminate()
                        process.wait(20)
                    if process.poll() is not None:
                        said = process.stdout.read().strip()
                        print(
                            f"{name}: {'FAILED: no time was left' if late and not said else said or 'FAILED'}",
                            flush=True,
                        )
                        good += process.returncode == 0
                        del running[name]
                        shutil.rmtree(Path(top) / name, ignore_errors=True)
                time.sleep(0.05)
        finally:
            for process in running.values():
                process.terminate()
            for process in running.values():
                process.wait(20)
    print(f"released data: {good} of {len(chosen)} open")
    return 0 if good == len(chosen) else 1


if __name__ == "__main__":
    if sys.argv[1:2] == ["--one"]:
        sys.exit(open_one(Path(sys.argv[2]), Path(sys.argv[3])))
    sys.exit(main(sys.argv[1:]))
