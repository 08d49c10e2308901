"""IAM: users, groups, projects, roles, a policy, API tokens, a login, and the chain of the audit log with an export."""

import json
import shutil
import time
from pathlib import Path

from .common import CENTURY_DAYS, address, call, http, same

PASSWORDS = {"ann": "pässword of ann", "bob": "the password of bob", "eve": "the password of eve"}
POLICY = 'forbid(principal, action == Action::"vm.stop", resource) when { resource.name like "prod-*" };\n'
LOGIN_S = 29 * 86400  # a login lasts 30 days; behind that it is not asked for
CREDENTIALS = ".config/plasma/credentials.json"


def start(cloud):
    return cloud.api("iam", "iam", "serve", "--audit-days", CENTURY_DAYS)


def log_in(cloud, url):
    cloud.run("login", "ann", "--server", url, "--password-file", cloud.file("password", PASSWORDS["ann"]))


def bearer(token):
    return {"authorization": f"Bearer {token}"}


def attempt(url, name, password):
    return http("POST", f"{url}/v1/token", {"grant_type": "password", "username": name, "password": password})[0]


def look(cloud, url, tokens):
    def who(token):
        status, _, said = http("GET", f"{url}/v1/whoami", headers=bearer(token))
        return json.loads(said) if status == 200 else status

    asked = (("vm.stop", "shop/web1"), ("vm.stop", "shop/prod-1"), ("vm.delete", "shop"), ("vm.read", "default"))
    kinds = ("users", "groups", "projects", "bindings", "policies", "api-tokens", "log")
    return {
        **{kind: call("GET", f"{url}/v1/{kind}", headers=bearer(tokens["of ann"])) for kind in kinds},
        "tokens": {name: who(token) for name, token in tokens.items()},
        "bob may": {" ".join(each): cloud.json("iam", "can", "bob", *each, codes=(0, 1))["allowed"] for each in asked},
        "passwords": {name: attempt(url, name, password) for name, password in PASSWORDS.items()},
    }


def make(cloud):
    cloud.store()
    cloud.run("iam", "init", "ann", "--new-password-file", cloud.file("password", PASSWORDS["ann"]))
    url = start(cloud)
    log_in(cloud, url)
    for name in ("bob", "eve"):
        cloud.run("iam", "user", "create", name, "--new-password-file", cloud.file("password", PASSWORDS[name]))
    for words in (
        ("user", "create", "backup", "--machine"),
        ("project", "create", "shop", "--description", "the shop ✓"),
        ("group", "set", "ops", "bob", "eve"),
        ("bind", "group:ops", "operator", "shop"),
        ("bind", "backup", "viewer", "*"),
        ("policy", "set", "keep-prod", cloud.file("policy", POLICY)),
        ("user", "disable", "eve"),
    ):
        cloud.run("iam", *words)
    wanted = {
        "of ann": (),
        "of backup": ("--user", "backup", "--description", "nightly"),
        "long": ("--user", "backup", "--lifetime", "3650d"),
        "expired": ("--user", "backup", "--lifetime", "1s"),
        "revoked": ("--user", "backup"),
    }
    made = {name: cloud.json("token", "create", *flags) for name, flags in wanted.items()}
    cloud.run("token", "delete", made["revoked"]["id"])
    tokens = {name: each["token"] for name, each in made.items()}
    time.sleep(1)
    seen = look(cloud, url, tokens)
    (cloud.data / "audit.jsonl").write_text(cloud.run("audit", "export"))
    head = cloud.json("audit", "verify", cloud.data / "audit.jsonl")["head"]
    shutil.copy(Path.home() / CREDENTIALS, cloud.data)
    cloud.shut_down()
    return {"seen": seen, "tokens": tokens, "head": head, "url": url, "made_s": int(time.time())}


def check(cloud, expected):
    cloud.store()
    url, login = start(cloud), ""
    if time.time() < expected["made_s"] + LOGIN_S:
        file, login = Path.home() / CREDENTIALS, ", the login"
        file.parent.mkdir(parents=True)
        file.touch(0o600)
        file.write_text((cloud.data / file.name).read_text().replace(expected["url"], url))
        same("ann", cloud.json("whoami")["name"], ("the stored login",))
    else:
        log_in(cloud, url)
    seen = look(cloud, url, expected["tokens"])
    seen["log"] = seen["log"][-len(expected["seen"]["log"]) :]  # newer entries tell of keys that were rotated since
    same(expected["seen"], seen)
    export = cloud.data / "audit.jsonl"
    same({"first": 1, "head": expected["head"]}, cloud.json("audit", "verify", export), ("the export",))
    same(1, cloud.json("audit", "verify", "--known", expected["head"])["first"], ("the log's first entry",))
    stored, found = (
        [*map(json.loads, text.splitlines())] for text in (export.read_text(), cloud.run("audit", "export"))
    )
    same(stored, found[: len(stored)], ("audit",))
    at = address()  # a service decides by its own copy
    api = cloud.ready(cloud.service("api", "vm", "serve", "--iam", "--listen", at), f"http://{at}")
    for name, status in (("of backup", 200), ("revoked", 401)):
        same(status, http("GET", f"{api}/v1/vms", headers=bearer(expected["tokens"][name]))[0], ("vm serve", name))
    users, tokens = len(expected["seen"]["users"]), len(expected["tokens"])
    return f"{users} users, {tokens} tokens{login}, {len(stored)} entries of the audit log"
