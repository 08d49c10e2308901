"""What came with 0.2.0 and can be seen only on a running cloud: HTTP, metrics, JSON of commands, keys of files."""

import json
import re
import sys

from core.keys import b64
from user_machine import wait_for

from . import metrics as flaredb
from .common import address, call, http
from .s3_client import S3
from .vms import NETWORKS

VMS = '[vm.web1]\nimage = "ticker"\nrunning = false\nnetwork = "office"\nafter = ["clock"]\n'
TARGET = 'name = "a"\nstart = "sleep 1"\n'
SSH_KEY = "ssh-ed25519 " + b64(b"\0\0\0\x0bssh-ed25519\0\0\0\x20" + bytes(32)) + " ann"
ROLES = [
    "store",
    "cluster",
    "pool",
    "network",
    "host",
    "api",
    "identity",
    "objects",
    "metrics",
    "console",
    "backup",
    "notify",
]
SECTIONS = ["ready", "write", "read", "local", "leader", "load", "thresholds"]
KINDS = ["network", "router", "group", "floating", "balancer", "port"]
COMMANDS = """
    version | status | doctor | task list | lab list | cluster members
    vm launch ticker clock --network lan --within=2m | vm list | vm show clock | vm set clock --priority=1
    vm apply {vms} | vm export | vm pause clock | vm resume clock
    host list | host show h1 | host what-if | host what-if h1 | host drain h1 --dry-run | host balance --dry-run
    pool list | image list | vm stop clock --force
    network list | network show office | network export | network status | network router list | network group list
    network floating list | network balancer list | network port list
    network create dmz --subnet=10.9.0.0/24 --no-wait
    whoami | iam user add robot --machine | iam group put ops ann | iam project put shop | iam bind robot viewer shop
    iam policy put keep {policy} | iam user list | iam group list | iam project list | iam policy list | iam bindings
    iam can ann vm.start default | iam log | token create | token list | audit | audit verify
    s3 user add bob | s3 user list | s3 bucket list | s3 status
    flaredb status | flaredb tenant list | flaredb query air_celsius --at=2024-01-01T00:01Z
    backup run {place} --no-trial | backup list {place}
    kv lease grant 1h --id=7 | kv put a b --lease=7 | kv lease show 7 | kv lease list | kv lease revoke 7
    chainfire role add jobs | chainfire role grant jobs read /jobs/ --prefix | chainfire role show jobs
    chainfire user add ann --no-password | chainfire user grant ann jobs | chainfire user show ann
    chainfire user list | chainfire role list | chainfire auth status | vm show nothing
    vm disk add clock 1MiB --name=data | vm disk list clock | vm nic add clock back | vm nic list clock
    vm snapshot create clock first | vm snapshot list clock | vm clone clock twin --stopped
    quota set shop --vms=3 --memory=1GiB | quota show shop | quota show | pool rebalance --dry-run
    backup status | cluster failover show | s3 webhook list | iam totp status
    cluster level | cluster migration show | cluster prompts | host set h1 --tags=ssd | vm list --addresses
    vm create ticker fresh --stopped --notes=new --hosts=tag:ssd | vm show fresh | vm stop fresh twin
    --api={api} site status | --api={api} backup destination list
    pool bad-blocks clock | pool resync-rate | cluster store show | vm nic disconnect clock nic1
    vm key add fresh {key} | vm key list fresh | vm user-data show fresh | vm set fresh --max-cpus=4 --no-balance
"""
PROMETHEUS = (
    "query?query=up query_range?query=up&start=0&end=1&step=1 series?match[]=up labels label/job/values rules alerts"
)


def file_keys(cloud):
    """A key that is like no other one makes each reader name all that it knows, in the line of that mistake."""

    def known(text, *words):
        _, said, errors = cloud.attempt(*words, cloud.file("keys.toml", text))
        return [
            dict.fromkeys(re.findall(r"[\w-]+", each), True)
            for each in re.findall(r"(?:known are|NAME\] has|there are:?) ([\w, -]+)", said + errors)
        ]

    def tables(text, names, *words):
        found = known(text + "qqqq = 1\n" + "".join(f"[{name}]\nqqqq = 1\n" for name in names), *words)
        return dict(zip(("top", *names), found, strict=True)) if len(found) == len(names) + 1 else {}

    return {
        "server.toml": tables("", ROLES, "server", "--check", "--config"),
        "target.toml": tables(TARGET, SECTIONS, "lab", "check", "--no-start"),
        "VMs": next(iter(known("[vm.a]\nqqqq = 1\n", "vm", "apply")), {}),
        "networks": {k: next(iter(known(f"[{k}.a]\nqqqq = 1\n", "network", "apply")), {}) for k in KINDS},
    }


def without_ids(value):
    """Where the keys of a record are numbers that were drawn, any one stands for all."""
    if not isinstance(value, dict):
        return value
    return {"*" if re.search(r"[0-9a-f]{8}$", name) else name: without_ids(inner) for name, inner in value.items()}


def collect(cloud, shape, metrics, open_api):
    cloud.store()
    at = {name: address() for name in ("vm", "iam", "s3", "flaredb", "console", "cluster")}
    urls = {name: f"http://{each}" for name, each in at.items()}
    alone = ("--name", "n1", "--copies", 1, "--listen-peer")
    more = {
        "s3": (*alone, address(), "--data-dir", cloud.data / "s3"),
        "flaredb": (*alone, address(), "--data-dir", cloud.data / "flaredb", "--no-monitoring"),
        "cluster": ("--name", "n1", "--run-dir", cloud.data),
    }
    size = ("--memory", "1GiB", "--lease", "30s")
    cloud.service("h1", "host", "run", "--name", "h1", "--data-dir", cloud.data / "h1", "--listen", address(), *size)
    cloud.service("pool", "pool", "serve", "--data-dir", cloud.data / "pool", "--listen", address())
    servers = {name: cloud.service(name, name, "serve", "--listen", at[name], *more.get(name, ())) for name in at}
    password = cloud.file("password", "a long password")
    cloud.run("iam", "init", "ann", "--new-password-file", password)
    cloud.run("network", "apply", cloud.file("networks.toml", NETWORKS), "--no-wait")
    found = {"keys of files": file_keys(cloud)}
    for name, url in urls.items():
        cloud.ready(servers[name], url, "/livez" if name == "cluster" else "/readyz")
    wait_for(
        "the host is there", lambda: call("GET", f"{urls['vm']}/v1/hosts") and call("GET", f"{urls['vm']}/v1/pools")
    )
    cloud.run("login", "ann", "--server", urls["iam"], "--password-file", password)
    key = json.loads(cloud.run("s3", "user", "add", "ann", "-o", "json"))
    s3 = S3(urls["s3"], (key["access_key_id"], key["secret_access_key"]))
    wait_for("a bucket", lambda: s3.do("PUT", "/photos"))
    s3.do("PUT", "/photos/a", body=b"a")
    flaredb.write(urls["flaredb"], "default", 0, 2)
    wait_for(
        "FlareDB reports its replicas",
        lambda: any(each["replicas"] for each in cloud.json("flaredb", "status", codes=(0, 1))["stores"]),
    )

    files = {
        "vms": cloud.file("vms.toml", VMS),
        "policy": cloud.file("policy", 'forbid(principal, action == Action::"vm.delete", resource);'),
        "key": cloud.file("key.pub", SSH_KEY),
        "place": cloud.folder / "backups",
        "api": urls["vm"],
    }
    told = found["JSON output since 0.2"] = {}
    for line in filter(None, map(str.strip, re.split(r"[|\n]", COMMANDS))):
        words = [*(word.format(**files) for word in line.split()), "-o", "json"]
        code, said, errors = cloud.attempt(*words)
        if code and not said and "nothing" not in line:
            print(f"`plasma {line}` ends with {code}: {errors.strip()[-200:]}", file=sys.stderr)
        try:
            output = json.loads(said or errors)
        except ValueError:  # a command that no longer works so has no output to rely on
            continue
        if "nothing" in line or not (isinstance(output, dict) and "error" in output):
            told[line] = without_ids(shape(output))

    for name in ("vm", "iam"):
        found[f"HTTP of {name} serve"] = open_api(call("GET", f"{urls[name]}/schema/openapi.json"))
    asked = {f"GET /api/v1/{path}": None for path in PROMETHEUS.split()}
    asked |= {
        f"POST {path}": b"" for path in ("/write", "/api/v2/write", "/api/v1/write", "/api/v1/read", "/v1/metrics")
    }
    answers = {line: http(line.split()[0], urls["flaredb"] + line.split()[1], body)[0] for line, body in asked.items()}
    found["HTTP of flaredb serve"] = {line: True for line, status in answers.items() if status not in (404, 405)}
    for name, url in urls.items():
        pages = {page: http("GET", url + page) for page in ("/livez", "/readyz", "/metrics")}
        found[f"pages of {name} serve"] = {page: True for page, said in pages.items() if said[0] in (200, 503)}
        if pages["/metrics"][0] == 200:
            found[f"metrics of {name} serve"] = metrics(pages["/metrics"][2].decode())
    return found
