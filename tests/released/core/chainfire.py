"""Open the data directories and snapshots of ChainFire."""

import base64
import json
import ssl

from user_machine import (
    PLASMA,
    Wrong,
    ask,
    free_port,
    request,
    wait_for,
)

from .keys import check_content, check_writable, digest, hash_kv, listing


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
    up = machine.start("up", [*PLASMA, "up", "--data-dir", str(folder), "--ready-timeout", "60s", "-o", "json"])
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
