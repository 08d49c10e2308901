"""`etcdctl`, the same command lines to etcd and to ChainFire: exit code, output and errors are alike."""

import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest
from etcd_server import running_etcd

from reference_etcd import etcd_binary
from support.store import ChainFire
from support.wait import DEADLINE_S

COMMANDS = """
put a 1
put a 2 --prev-kv
put a 3 --ignore-lease
put b --ignore-value
put -- -x 1
get -- -x
get a
get a -w json
get a -w fields
get a -w simple --print-value-only
get a --hex
get --prefix ''
get --prefix '' --keys-only
get --prefix '' --count-only -w fields
get --from-key a --limit 1
get a z --order=DESCEND --sort-by=MODIFY
get a --rev=2
get a --rev=99
get a --consistency=s
get ''
put '' x
txn
del a --prev-kv
del nothing
lease grant 0
lease grant 99999999999999
lease timetolive 1234
lease revoke 1234
lease keep-alive --once 1234
put --lease=1234 a b
compaction 4
compaction 4 --physical
compaction 999
get a --rev=1
member add x --peer-urls=foo
member add x
member remove 1234
member promote 1234
member update 1234 --peer-urls=http://127.0.0.1:1
move-leader 1234
endpoint health
endpoint health --cluster
alarm list
defrag
auth status
--user root:x get a
lock l echo held
user add root:one
user add root:one
user add ann:two
user add bob --no-password
user add '' --no-password
user list
user get ann
user get none
user grant-role ann clerk
role add clerk
role add clerk
role grant-permission clerk readwrite b d
role grant-permission clerk read x --prefix
role grant-permission clerk write y --from-key
role grant-permission clerk read
role get clerk
role get clerk -w json
role list
user grant-role ann clerk
user get ann --detail
auth enable
get a
put b 1
--user ann:two get b
--user ann:two put b 2
--user ann:two get --prefix xx
--user ann:two put xx 2
--user ann:two get a
--user ann:wrong get b
--user ann:two user list
--user ann:two user get ann
--user ann:two user get root
--user ann:two role get clerk
--user ann:two role add more
--user root:one auth status
--user root:one role revoke-permission clerk b d
--user root:one role revoke-permission clerk b d
--user ann:two put b 3
--user root:one user revoke-role ann clerk
--user root:one user revoke-role ann clerk
--user root:one user delete root
--user root:one user delete ann
--user ann:two get b
--user root:one role delete clerk
--user root:one user list
--user root:one auth disable
auth disable
del --prefix ''
"""
TXN = 'mod("-x") > "0"\n\nput c 1\nget c\n\n\n'
SAME = (
    (re.compile(r"127\.0\.0\.1:\d+"), "ADDRESS"),
    (re.compile(r"\b(?:[0-9a-f]{14,16}|\d{15,20})\b"), "ID"),
    (re.compile(r"[\d.]+(?:µs|ms|s)\b"), "TIME"),
    (re.compile(r'"(?:ts|target)":"[^"]*",?'), ""),
    (re.compile(r'"?[Rr]aft_?[Tt]erm"? ?: ?\d+'), "TERM"),
)


def answer(program: Path, address: str, command: str) -> tuple[object, str, str]:
    words = [program, "--endpoints", address, "--dial-timeout=60s", "--command-timeout=60s", *shlex.split(command)]
    environment = {**os.environ, "ETCDCTL_API": "3"}
    done = subprocess.run(words, capture_output=True, text=True, timeout=DEADLINE_S, env=environment, input=TXN)
    return done.returncode, plain(done.stdout), plain(done.stderr)


def plain(text: str) -> str:
    for pattern, name in SAME:
        text = pattern.sub(name, text)
    return text


@pytest.mark.extended
def test_etcdctl_prints_the_same_for_chainfire_and_etcd(tmp_path: Path) -> None:
    program = etcd_binary().with_name("etcdctl")
    # A login at etcd 3.5.16 still sees a deleted user until the next batch is committed.
    with (
        running_etcd(tmp_path, "--bcrypt-cost=4", "--backend-batch-limit=1") as etcd,
        ChainFire(tmp_path, flags=["--bcrypt-cost=4"]) as cluster,
    ):
        for command in COMMANDS.strip().splitlines():
            ours, theirs = (answer(program, address, command) for address in (cluster.endpoints[0], etcd.address))
            assert ours == theirs, command
