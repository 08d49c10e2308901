"""Machines with certificates of one authority: a guest's disk, memory and console cross the network over TLS."""

import asyncio
import json
import os
from pathlib import Path

import pytest
from host_rig import accelerator_proof, qemu_or_skip, running

from plasmacloud.base.pki import init_authority, issue
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client import Client
from plasmacloud.guests.ticker import find_flaws, read_disk
from plasmacloud.vmc.service.requests.rename import rename
from plasmacloud.vmc.storage.shared.nbd.client import PULSE, connect
from plasmacloud.vmc.storage.shared.tls import PoolTls
from support.cli import PLASMA, invoke
from support.store import ChainFire
from support.wait import wait_until

MACHINES = ("n1", "h1", "h2", "a", "b")


async def connect_in_plain_text(address):
    async with connect(address, PULSE, PoolTls()) as connection:
        await connection.exchange(large=False)


@pytest.fixture
def pki(tmp_path: Path) -> Path:
    directory = tmp_path / "pki"
    init_authority(directory)
    for name in MACHINES:
        issue(directory, name, ["127.0.0.1"])
    issue(directory, "operator", client_only=True)
    return directory


def environment(pki: Path, name: str, store: str) -> dict[str, str]:
    """Without a certificate for a name that has none."""
    found = {**os.environ, "PLASMA_ENDPOINTS": store, "PLASMA_CACERT": str(pki / "ca.crt")}
    if (pki / f"{name}.crt").exists():
        found |= {"PLASMA_CERT": str(pki / f"{name}.crt"), "PLASMA_KEY": str(pki / f"{name}.key")}
    return found


@pytest.mark.slow
def test_disks_consoles_migration_and_failover_work_over_tls(tmp_path: Path, pki: Path) -> None:
    qemu = qemu_or_skip()
    ports, chainfire = free_ports(5), ChainFire(tmp_path, flags=["--tls", pki])
    store = chainfire.address

    def program(name: str, *arguments: str) -> ManagedProcess:
        argv = [*PLASMA, *arguments]
        return ManagedProcess(name, argv, log_path=tmp_path / f"{name}.log", env=environment(pki, name, store))

    def host(name: str, port: int) -> ManagedProcess:
        (tmp_path / name).mkdir(mode=0o700)
        (tmp_path / name / "accelerator.json").write_bytes(accelerator_proof(qemu.system))
        options = ("--data-dir", str(tmp_path / name), "--listen", f"127.0.0.1:{port}", "--lease", "6s")
        return program(name, "host", "run", "--name", name, *options)

    def has_lease(name: str) -> bool:
        log = (tmp_path / f"{name}.log").read_text()
        return log.rfind("the host has its lease") > log.rfind("the host has lost its lease")

    def pool(name: str, port: int, *flags: str) -> ManagedProcess:
        return program(
            name,
            "pool",
            "serve",
            "--workers",
            "2",
            "--data-dir",
            str(tmp_path / name),
            "--listen",
            f"127.0.0.1:{port}",
            *flags,
        )

    def plasma(*arguments: str, exit_code: int | None = 0) -> str:
        result = invoke("--timeout", "60s", *arguments, env=environment(pki, "operator", store))
        assert exit_code in (None, result.exit_code), (result.output, result.exception)
        return result.output

    async def rename_clock() -> None:
        async with Client([store], tls=ClientTls(TlsFiles.of(pki, "operator"))) as client:
            await rename(client, "clock", "watch")

    def counter(server: str) -> int:
        disks = list((tmp_path / server / "disks").glob("clock-*.raw"))
        state = read_disk(disks[0]).state if disks else None
        return 0 if state is None else state.counter

    first, second = pool("a", ports[0], "--host-data-dir", str(tmp_path / "h2")), pool("b", ports[1])
    hosts = {name: host(name, port) for name, port in zip(("h1", "h2", "h3"), ports[2:], strict=True)}
    with chainfire, running(first, *hosts.values()):
        wait_until(lambda: "ticker" in plasma("pool", "list", exit_code=None), "the pool is there")
        wait_until(lambda: plasma("host", "list").count(" ready ") == 3, "the hosts are there")
        plasma("vm", "create", "ticker", "clock")
        wait_until(lambda: counter("a") > 5, "it ticks")
        assert "h3 has no certificate, and the disk requires TLS" in plasma("vm", "show", "clock")
        with pytest.raises((ConnectionError, EOFError)):
            asyncio.run(connect_in_plain_text(f"127.0.0.1:{ports[0]}"))
        assert "T0000" in plasma("vm", "console", "clock", "--log")

        here = json.loads(plasma("vm", "show", "clock", "-o", "json"))["host"]
        (credentials,) = (tmp_path / here / "guest-tls").iterdir()
        assert (credentials / "client-key.pem").read_bytes() != (pki / f"{here}.key").read_bytes()
        authority = (pki / "ca.crt").read_bytes()
        (pki / "ca.crt").write_bytes(authority + b"\n")
        wait_until(lambda: "reconnecting guest" in (tmp_path / f"{here}.log").read_text(), "it follows the CA file")
        before = counter("a")
        wait_until(lambda: counter("a") > before + 5, "it ticks on")

        chainfire.freeze(*chainfire.nodes)
        wait_until(lambda: not any(map(has_lease, hosts)), "all hosts have lost their leases")
        before = counter("a")
        wait_until(lambda: counter("a") > before + 5, "it runs on grants")
        chainfire.thaw(*chainfire.nodes)
        wait_until(lambda: all(map(has_lease, hosts)), "the hosts are back")
        wait_until(lambda: plasma("host", "list").count(" ready ") == 3, "their agents are back")
        wait_until(lambda: "ticker" in plasma("pool", "list", exit_code=None), "the pool is back")

        plasma("vm", "migrate", "clock", "--to", "h3", exit_code=1)
        plasma("vm", "migrate", "clock")
        before = counter("a")
        wait_until(lambda: counter("a") > before + 5, "it ticks elsewhere")
        local = tmp_path / "h2" / "local-disks"  # It exists if guests have their own user IDs.
        assert here == "h1"
        assert bool(list(local.glob("clock-*"))) == local.exists(), "next to its server, it uses the Unix socket"

        host_keys = {(pki / f"{name}.key").read_bytes() for name in ("h1", "h2")}
        guest_keys = {key.read_bytes() for key in tmp_path.glob("h?/guest-tls/*/*-key.pem")}
        assert guest_keys
        assert not guest_keys & host_keys, "no QEMU has got its host's key, for its disk or for the migration"

        plasma("vm", "snapshot", "create", "clock", "early")
        plasma("image", "create", "base", "--from-vm", "clock", "--snapshot", "early")
        plasma("vm", "create", "ticker", "other")  # so that two resyncs begin together
        with running(second):
            wait_until(lambda: "2, 2 in sync" in plasma("pool", "list"), "both disks are in sync")
            assert "resync failed" not in (tmp_path / "a.log").read_text()
            wait_until(lambda: any(tmp_path.glob("b/images/.stored/base*/base.volume")), "the image follows")
            wait_until(lambda: any((tmp_path / "b" / "snapshots").glob("*[!w]/root.raw")), "the snapshot follows")
            plasma("vm", "stop", "clock", "--force")
            asyncio.run(rename_clock())
            plasma("vm", "create", "ticker", "clock", "--stopped")  # The old name is free again.
            before = counter("a")
            plasma("vm", "start", "watch")
            wait_until(lambda: counter("a") > before + 5, "it ticks under its new name")
            assert "early" in plasma("vm", "snapshot", "list", "watch")
            wait_until(lambda: "in sync on" in plasma("vm", "show", "watch"), "it is protected again")
            first.kill()
            before = counter("a")
            wait_until(lambda: counter("b") > before + 20, "the guest continues on the secondary")
            log = read_disk(next((tmp_path / "b" / "disks").glob("clock-*.raw")))
            assert find_flaws(log) == ()
            assert max(tick.boot for tick in log.ring) == 2, "only the rename has restarted it"
