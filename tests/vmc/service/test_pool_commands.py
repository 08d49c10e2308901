"""`plasma pool` with real storage servers: a rebalance, the overcommit limit, and an unmounted directory."""

import json
from collections import Counter

import pytest

from plasmacloud.base.errors import ExitCode
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.vmc.model import records
from plasmacloud.vmc.model.records import Owner, Phase, VmSpec
from support.cli import PLASMA
from support.wait import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.extended]


@pytest.fixture
def serve(tmp_path, plasma):
    """Return a function that starts the storage server of a host."""
    started = []

    def start(host):
        words = ["--data-dir", str(tmp_path / host), "--host", host, "--listen", f"127.0.0.1:{free_ports(1)[0]}"]
        argv = [*PLASMA, "pool", "serve", *words]
        started.append(ManagedProcess(host, argv, log_path=tmp_path / f"{host}.log"))
        started[-1].start()
        return started[-1]

    yield start
    for server in started:
        server.kill()


def test_a_new_server_gets_its_share_and_is_refused_without_its_disk(tmp_path, plasma, serve):
    def pool():
        return next(
            iter(json.loads(plasma("pool", "list", "-o", "json").stdout)["pools"]), {"servers": [], "disks": {}}
        )

    def replicas():
        return sorted(Counter(name for disk in pool()["disks"].values() for name in disk["complete"]).values())

    serve("h1")
    serve("h2")
    wait_until(lambda: len(pool()["servers"]) == 2, "two servers")
    for name in ("u", "v", "w", "x", "y", "z"):
        owner = Owner(uuid=name * 8, generation=1, phase=Phase.RUNNING, host="elsewhere")
        spec = VmSpec(name=name, uuid=name * 8, image="ticker", disk_bytes=8 << 20)
        for key, record in ((records.VMS, spec), (records.OWNERS, owner)):
            assert plasma("kv", "put", key + name, records.encode_record(record).decode()).exit_code == ExitCode.OK
    wait_until(lambda: replicas() == [6, 6], "six disks on two servers")

    third = serve("h3")
    wait_until(lambda: len(pool()["servers"]) == 3, "three servers")
    assert len(json.loads(plasma("pool", "rebalance", "--dry-run", "-o", "json").stdout)["moves"]) == 4
    assert replicas() == [6, 6]
    done = plasma("pool", "rebalance", "--within", "100s")
    assert done.exit_code == ExitCode.OK, done.output
    assert replicas() == [4, 4, 4]
    assert "no move would improve" in plasma("pool", "rebalance").stdout
    assert "rebalance/" not in plasma("task", "list").stdout
    wait_until(lambda: len(list(tmp_path.glob("h?/disks/*.raw"))) == 12, "the old replicas are deleted")

    refused = plasma("vm", "create", "ticker", "huge", "--disk", "10000TiB", "--no-wait")
    assert refused.exit_code == ExitCode.NOT_EXECUTED
    assert "the overcommit limit is 3 times the capacity" in refused.output

    third.kill()
    (tmp_path / "h3").rename(tmp_path / "unmounted")
    third = serve("h3")
    wait_until(lambda: not third.running, "the server exits")
    assert (third.returncode, (tmp_path / "h3").exists()) == (ExitCode.CONFIG, False)
    assert plasma("drive", "replaced", str(tmp_path / "h3")).exit_code == ExitCode.OK
    serve("h3")
    wait_until((tmp_path / "h3" / "server").exists, "the new disk is in use")
