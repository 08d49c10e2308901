"""Real guests grow while they run, and fail over with an emulated host device."""

import signal
from pathlib import Path

import pytest
from device_guest import MEMORY_MIB, ensure_images
from guest_shell import ShellCluster
from host_rig import ask_monitor

from plasmacloud.client import SyncClient
from plasmacloud.vmc.model.records import ALIVE
from support.store import Etcd
from support.wait import DEADLINE_S, wait_until

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1200)]


@pytest.mark.release("scenarios")
def test_a_linux_guest_grows_uses_its_new_size_migrates_and_fails_over(tmp_path: Path) -> None:
    def size() -> tuple[int, int]:
        cpus, kib = cloud.shell(
            "db", "grep -c ^processor /proc/cpuinfo; awk '/MemTotal/ {print $2}' /proc/meminfo"
        ).split()
        cloud.shell("db", f"taskset -c {int(cpus) - 1} true")
        return int(cpus), int(kib) >> 10

    (seed := tmp_path / "user-data").write_text("#cloud-config\n")
    capacity = ("--cpus", "4", "--memory", "1GiB")
    with (
        Etcd(tmp_path) as store,
        ShellCluster(tmp_path, store, hosts=("h1", "h2"), lease="12s", options=lambda _: capacity) as cloud,
    ):
        cloud.plasma("image", "import", ensure_images()[0], "--as", "shell")
        sizes = ("--memory", f"{MEMORY_MIB}MiB", "--max-cpus", "4", "--max-memory", "2GiB")
        cloud.plasma(
            "vm", "create", "shell", "db", *sizes, "--cloud-init", seed, "--disk", "0", "--disk", "8MiB,name=data"
        )
        cloud.wait_for_boot("db", 1)
        assert cloud.disk("db", "data") == "/dev/vdb"
        assert cloud.disk("db", "cloud-init") == "/dev/vdc"
        assert (
            cloud.shell("db", "cd /sys/block/vdb/queue; cat physical_block_size discard_granularity") == "4096\n65536"
        )
        _, booted_mib = size()

        said = cloud.plasma("vm", "set", "db", "--cpus", "3", "--memory", "768MiB")
        assert "db: changed\ndb: the guest uses 3 CPUs and 768 MiB\n" in said
        assert size() == (3, booted_mib + 512)
        fill = "dd if=/dev/zero of=/mnt/file bs=1M count=400 && echo kept >>/mnt/file"
        cloud.shell("db", f"mount -t tmpfs -o size=500m none /mnt && taskset -c 2 {fill}")
        cloud.plasma("vm", "migrate", "db", "--to", "h2")
        assert (size(), cloud.shell("db", "tail -c 5 /mnt/file")) == ((3, booted_mib + 512), "kept")

        assert "no host is large enough" in cloud.cli("vm", "set", "db", "--memory", "2GiB").output
        said = cloud.plasma("vm", "set", "db", "--memory", "512MiB")
        assert "at the next start: size" in said
        assert "cannot lose memory" in said
        assert "uses 3 CPUs and 896 MiB" in cloud.plasma("vm", "set", "db", "--memory", "896MiB")
        cloud.plasma("vm", "reset", "db")
        cloud.wait_for_boot("db", 2)
        wait_until(lambda: size()[1] > booted_mib + 600, "the added memory is online again")

        cloud.hosts["h2"].process.signal(signal.SIGKILL)
        cloud.wait_for_boot("db", 3)
        cpus, memory_mib = size()
        assert (cloud.show("db")["host"], cpus, cloud.disk("db", "data")) == ("h1", 3, "/dev/vdb")
        assert memory_mib > booted_mib + 600


def test_a_vm_fails_over_to_the_only_host_with_a_spare_device(tmp_path: Path) -> None:
    def options(host: str) -> tuple[str, ...]:
        return () if host == "h2" else ("--device", "gpu=emulated:edu")

    def has_device(host: str) -> bool:
        (monitor,) = tmp_path.glob(f"{host}/vms/render-*.qmp")
        return "dev: edu" in ask_monitor(str(monitor), "human-monitor-command", **{"command-line": "info qtree"})

    with Etcd(tmp_path) as store, ShellCluster(tmp_path, store, hosts=("h1", "h2", "h3"), options=options) as cloud:
        launch = ("vm", "create", "ticker", "--host-devices", "gpu")
        assert "quota for the host device gpu" in cloud.cli(*launch, "render").output
        cloud.plasma("quota", "set", "default", "--host-device", "gpu=2")
        cloud.plasma(*launch, "render")
        assert has_device("h1")
        assert "gpu (1 of 1)" in cloud.plasma("host", "show", "h1")
        assert "spare device" not in " ".join(cloud.cli("status").output.split())
        cloud.plasma(*launch, "rival")
        assert "none provides a spare device gpu" in " ".join(cloud.cli("status").output.split())
        cloud.plasma("vm", "stop", "rival", "--force")

        cloud.hosts["h1"].process.signal(signal.SIGKILL)
        with SyncClient(store.endpoints, timeout=DEADLINE_S) as client:
            client.lease_revoke(client.get(ALIVE + "h1").kvs[0].lease)
        wait_until(lambda: [cloud.show("render")[key] for key in ("host", "state")] == ["h3", "running"], "it is on h3")
        assert has_device("h3")
