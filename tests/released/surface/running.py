"""What only running servers show: their routes, the JSON output of commands, and the keys of files."""

import contextlib
import json
import re
import sys

from components import metrics as flaredb
from components.common import address, call, http
from components.s3_client import S3
from components.vms import NETWORKS
from core.keys import b64
from user_machine import PLASMA, STEADY_ELECTION, Postgres, wait_for

VMS = '[vm.web1]\nimage = "ticker"\nrunning = false\nnetwork = "office"\nafter = ["clock"]\n'
TARGET = 'name = "a"\nstart = "sleep 1"\n'
SSH_KEY = "ssh-ed25519 " + b64(b"\0\0\0\x0bssh-ed25519\0\0\0\x20" + bytes(32)) + " ann"
SECTIONS = ["ready", "write", "read", "local", "leader", "load", "thresholds"]
KINDS = ["network", "router", "group", "floating", "balancer", "port"]
COMMANDS = """
    version | status | doctor | task list | lab list | cluster members
    vm create ticker clock --network lan --within=2m | vm list | vm show clock | vm set clock --priority=1
    vm apply {vms} | vm export | vm pause clock | vm resume clock
    host list | host show h1 | host what-if | host what-if h1 | host drain h1 --dry-run | host balance --dry-run
    pool list | image list | vm stop clock --force
    network list | network show office | network export | network status | network router list | network group list
    network floating list | network balancer list | network port list
    network create dmz --subnet=10.9.0.0/24 --no-wait
    whoami | iam user create robot --machine | iam group set ops ann | iam project create shop
    iam bind robot viewer shop
    iam policy set keep {policy} | iam user list | iam group list | iam project list | iam policy list | iam bindings
    iam can ann vm.start default | iam log | token create | token list | audit | audit verify
    s3 user create bob | s3 user list | s3 bucket list | s3 status
    flaredb status | flaredb tenant list | flaredb query air_celsius --at=2024-01-01T00:01Z
    backup run {place} --no-trial | backup list {place}
    kv lease grant 1h --id=7 | kv put a b --lease=7 | kv lease show 7 | kv lease list | kv put a c --prev-kv | kv get a
    kv del a --prev-kv | kv lease revoke 7
    chainfire status | chainfire members | chainfire snapshot save {snapshot} | chainfire snapshot status {snapshot}
    chainfire role add jobs | chainfire role grant jobs read /jobs/ --prefix | chainfire role show jobs
    chainfire user add ann --no-password | chainfire user grant ann jobs | chainfire user show ann
    chainfire user list | chainfire role list | chainfire auth status | vm show nothing
    vm disk create clock 1MiB --name=data | vm disk list clock | vm nic add clock back | vm nic list clock
    vm snapshot create clock first | vm snapshot list clock | vm clone clock twin --stopped
    quota set shop --vms=3 --memory=1GiB | quota show shop | quota show | pool rebalance --dry-run
    backup status | cluster failover show | s3 webhook list | iam totp status
    cluster level | cluster migration show | host set h1 --tags=ssd | vm list --addresses
    vm create ticker fresh --stopped --notes=new --hosts=tag:ssd | vm show fresh | vm stop fresh twin
    site status --api={api} | backup destination list --api={api}
    pool bad-blocks clock | pool resync-rate | cluster store show | vm nic disconnect clock nic1
    vm key add fresh {key} | vm key list fresh | vm user-data show fresh | vm set fresh --max-cpus=4 --no-balance
    ha status --server={election} | ha quorum status --server={election} | ha split-brain detect --server={election}
    ha backup create {tables} --backend={backend}
"""
PAGES = "GET /health | GET /version | GET /livez | GET /readyz | GET /metrics"
FLAREDB = """
    GET /api/v1/query?query=up | GET /api/v1/query_range?query=up&start=0&end=1&step=1 | GET /api/v1/series?match[]=up
    GET /api/v1/labels | GET /api/v1/label/job/values | GET /api/v1/rules | GET /api/v1/alerts
    POST /write | POST /api/v2/write | POST /api/v1/write | POST /api/v1/read | POST /v1/metrics
"""


def items(text):
    return filter(None, map(str.strip, re.split(r"[|\n]", text)))


def json_fields(value, path=""):
    """Yield words such as `.vms[].name:str`. A word with ? marks an empty field, whose content is unknown."""
    if path and value in (None, [], {}):
        yield f"?{path}"
    elif isinstance(value, dict):
        for name, inner in value.items():
            name = "*" if re.search(r"[0-9a-f]{8}$| ", name) else name  # A drawn ID stands for any.
            yield f"{path}.{name}"
            yield from json_fields(inner, f"{path}.{name}")
    elif isinstance(value, list):
        for inner in value:
            yield from json_fields(inner, f"{path}[]")
    else:
        yield f"{path}:{'number' if type(value) in (int, float) else type(value).__name__}"


def open_api(server, document, routes, records):
    """Add the parameters, bodies and responses of each route, and the fields of the records that they refer to."""

    def fields(node, path):
        if "$ref" in node:
            yield f"{path}:#{server}/{node['$ref'].rpartition('/')[2]}"
        for part in (*node.get("oneOf", ()), *node.get("anyOf", ())):
            yield from fields(part, path)
        for name, inner in node.get("properties", {}).items():
            yield from fields(inner, f"{path}.{name}".lstrip("."))
        for key, step in (("items", "[]"), ("additionalProperties", ".*")):
            if isinstance(node.get(key), dict):
                yield from fields(node[key], path + step)
        if path and node.get("type") not in ("null", "array") and not node.keys() & {"$ref", "oneOf", "anyOf"}:
            yield f"{path}:{node['type']}" if isinstance(node.get("type"), str) else path

    def content(about):
        return next(iter(about.get("content", {}).values()), {}).get("schema", {})

    schemas = document["components"]["schemas"]
    records.update({f"{server}/{name}": {*fields(node, "")} for name, node in schemas.items()})
    for path, methods in document["paths"].items():
        for method, about in methods.items():
            body, parameters = content(about.get("requestBody", {})), about.get("parameters", ())
            required = schemas[body["$ref"].rpartition("/")[2]] if "$ref" in body else body
            routes[f"{server} {method.upper()} {re.sub(r'{.*?}', '{}', path)}"] = {
                *(f"{each['in']}.{each['name']}" for each in parameters if each["in"] != "path"),
                *(
                    f"!{each['in']}.{each['name']}"
                    for each in parameters
                    if each["in"] != "path" and each.get("required")
                ),
                *(fields(body, "body") if body else ()),
                *(f"!body.{name}" for name in required.get("required", ())),
                *(
                    word
                    for status, it in about["responses"].items()
                    if status < "300"
                    for word in fields(content(it), status)
                ),
            }


def file_keys(cloud):
    """An unknown key makes each reader name all that it knows."""

    def known(text, *words):
        _, said, errors = cloud.attempt(*words, cloud.file("keys.toml", text))
        return [
            re.findall(r"[\w-]+", each)
            for each in re.findall(r"(?:known are|NAME\] has|there are:?) ([\w, -]+)", said + errors)
        ]

    target = known(
        TARGET + "qqqq = 1\n" + "".join(f"[{name}]\nqqqq = 1\n" for name in SECTIONS), "lab", "check", "--no-start"
    )
    return {
        **dict(zip(["server.toml"], known("qqqq = 1\n", "server", "--check", "--config"), strict=False)),
        **dict(zip(["target.toml", *(f"target.toml [{name}]" for name in SECTIONS)], target, strict=False)),
        **{f"[{kind}.NAME]": keys for kind in KINDS for keys in known(f"[{kind}.a]\nqqqq = 1\n", "network", "apply")},
    }


def start(cloud):
    """Start every server with a little content. Return their URLs, and the words that `COMMANDS` leaves open."""
    cloud.store()
    at = {name: address() for name in ("vm", "iam", "s3", "flaredb", "console")}
    alone = ("--name", "n1", "--copies", 1, "--listen-peer")
    more = {
        "s3": (*alone, address(), "--data-dir", cloud.data / "s3"),
        "flaredb": (*alone, address(), "--data-dir", cloud.data / "flaredb", "--no-monitoring"),
    }
    size = ("--memory", "1GiB", "--lease", "30s")
    cloud.service("h1", "host", "run", "--name", "h1", "--data-dir", cloud.data / "h1", "--listen", address(), *size)
    cloud.service("pool", "pool", "serve", "--data-dir", cloud.data / "pool", "--listen", address())
    servers = {name: cloud.service(name, name, "serve", "--listen", at[name], *more.get(name, ())) for name in at}
    at["election"], backend, hook = address(), Postgres(cloud).url(), cloud.folder / "hook"
    flags = [
        "--id",
        "n1",
        "--listen",
        at["election"],
        "--backend",
        backend,
        "--on-elected",
        f"sh -c 'env >{hook}.new; mv {hook}.new {hook}'",
    ]
    servers["election"] = cloud.start("election", [*PLASMA, "election", "serve", *flags, *STEADY_ELECTION])
    urls = {name: cloud.ready(servers[name], f"http://{each}") for name, each in at.items()}

    password = cloud.file("password", "a long password")
    cloud.run("iam", "init", "ann", "--new-password-file", password)
    cloud.run("network", "apply", cloud.file("networks.toml", NETWORKS), "--no-wait")
    wait_for(
        "a host and a pool", lambda: call("GET", f"{urls['vm']}/v1/hosts") and call("GET", f"{urls['vm']}/v1/pools")
    )
    wait_for("a login", lambda: [cloud.run("login", "ann", "--server", urls["iam"], "--password-file", password)])
    key = cloud.json("s3", "user", "create", "ann")
    s3 = S3(urls["s3"], (key["access_key_id"], key["secret_access_key"]))
    wait_for("a bucket", lambda: s3.do("PUT", "/photos"))
    s3.do("PUT", "/photos/a", body=b"a")
    flaredb.write(urls["flaredb"], "default", 0, 2)
    wait_for(
        "FlareDB's replicas",
        lambda: any(it["replicas"] for it in cloud.json("flaredb", "status", codes=(0, 1))["stores"]),
    )
    wait_for("an elected server", hook.exists)
    return urls | {"chainfire": cloud.url}, {
        "vms": cloud.file("vms.toml", VMS),
        "policy": cloud.file("policy", 'forbid(principal, action == Action::"vm.delete", resource);'),
        "key": cloud.file("key.pub", SSH_KEY),
        **{name: cloud.folder / name for name in ("place", "snapshot", "tables")},
        "api": urls["vm"],
        "election": at["election"],
        "backend": backend,
    }


def json_output(cloud, blanks):
    found, key = {}, cloud.file("backup.key", "5a" * 32)
    for line in items(COMMANDS):
        words = [*(word.format(**blanks) for word in line.split()), "-o", "json"]
        code, output, errors = cloud.attempt(*words, env={"PLASMA_BACKUP_RUN_KEY_FILE": str(key)})
        if output or not code or "nothing" in line:
            with contextlib.suppress(ValueError):
                found[line] = {*json_fields(json.loads(output or errors))}
        else:
            print(f"`plasma {line}` ends with {code}: {errors.strip()[-200:]}", file=sys.stderr)
    return found


def collect(cloud):
    routes, records = {}, {}
    urls, blanks = start(cloud)
    for server, url in urls.items():
        for line in items(PAGES + FLAREDB * (server == "flaredb")):
            method, path = line.split()
            if http(method, url + path, b"" if method == "POST" else None)[0] not in (403, 404, 405):
                routes[f"{server} {line.partition('?')[0]}"] = []
    for server in ("vm", "iam", "election"):
        open_api(server, call("GET", f"{urls[server]}/schema/openapi.json"), routes, records)
    hook = re.findall(r"^PLASMA_ELECTION_\w+", (cloud.folder / "hook").read_text(), re.M)
    found = {"routes": routes, "records": records, "hooks": {"--on-elected": hook}}
    return found | {"keys of files": file_keys(cloud), "JSON output": json_output(cloud, blanks)}
