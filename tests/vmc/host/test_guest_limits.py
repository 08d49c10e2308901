"""CPU and network limits: the settings, and what the kernel, the switch and OVN are told."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from unittest import mock

import pytest
from host_rig import World
from msgspec.structs import replace
from virtual_cloud import VirtualCloud

from plasmacloud.base import control_groups
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.release_levels import LEVEL, PREVIOUS_LEVEL, LevelError, encode_registration
from plasmacloud.base.tasks import in_background
from plasmacloud.cli.vm import update
from plasmacloud.client import KeyValue
from plasmacloud.common.network_model.nics import burst_bytes
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import Network, Topology
from plasmacloud.control.cluster_level import LEVEL_KEY
from plasmacloud.prismnet.northbound import desired_rows
from plasmacloud.vmc.host import guest_groups
from plasmacloud.vmc.host.protocol import GuestState, GuestView
from plasmacloud.vmc.model.configuration import configure
from plasmacloud.vmc.model.devices import Devices
from plasmacloud.vmc.model.records import (
    HOSTS,
    REPORTS,
    VMS,
    HostRecord,
    Phase,
    Report,
    RunState,
    VmSpec,
    encode_record,
)
from plasmacloud.vmc.model.settings import SETTINGS, Configuration, WantedNic
from plasmacloud.vmc.network.token_bucket import TokenBucket
from plasmacloud.vmc.service.spec_file import read_setting
from plasmacloud.vmc.service.vms.changes import change
from support.cli import Cli
from support.cloud import require_namespaces
from support.virtual_time import in_virtual_time
from support.wait import DEADLINE_S, wait_until

SPEC = VmSpec(name="web", uuid="0b4ba9f0-8bd9-4ed8-a1ba-0d7a27dfb7a5", image="ticker", hardware=4)


@pytest.mark.parametrize(("text", "mbit"), [("0", 0), ("100Mbit", 100), ("2.5Gbit/s", 2500), ("1 Gbps", 1000)])
def test_a_rate_is_read_as_it_is_written(text, mbit):
    setting = SETTINGS["net_limit_mbit"]
    assert read_setting(setting, text) == read_setting(setting, setting.unit.to_text(mbit)) == mbit


@pytest.mark.parametrize(
    ("name", "texts"),
    [("net_limit_mbit", "100 100MB 100MBps 0.5Mbit -1Mbit 999Gbit"), ("cpu_limit", "0.001 -1 nan inf 2000 half")],
)
def test_an_ambiguous_or_impossible_limit_is_refused(name, texts):
    for text in texts.split():
        with pytest.raises(ConfigError):
            read_setting(SETTINGS[name], text)


def test_a_limited_vm_cannot_have_a_nic_that_escapes_the_limit():
    limited = configure(SPEC, Configuration(net_limit_mbit=10))
    with pytest.raises(ConfigError, match="nic1: a NIC on the network user"):
        configure(limited, Configuration(nics={"nic1": WantedNic(network="user")}))


@pytest.mark.parametrize("limit", [{"cpu_limit": 1.0}, {"net_limit_mbit": 10}])
@in_virtual_time
async def test_a_limit_is_refused_while_a_host_of_the_previous_release_would_ignore_it(limit):
    cloud = VirtualCloud()
    host = HostRecord(name="h1", incarnation="1", boot_id="", accelerator="kvm", qemu="", cpus=4, memory_mib=1024)
    cloud.write(HOSTS + "h1", encode_registration(host, PREVIOUS_LEVEL))
    await cloud.put(LEVEL_KEY, str(PREVIOUS_LEVEL))
    with pytest.raises(LevelError, match="h1"):
        await change(cloud, "web", **limit)
    assert cloud.spec.devices == Devices()
    cloud.write(HOSTS + "h1", encode_registration(host))
    await cloud.put(LEVEL_KEY, str(LEVEL))
    assert (await change(cloud, "web", **limit)).devices == Devices(**limit)


@pytest.mark.parametrize("flag", ["--cpu-limit", "--net-limit"])
def test_the_command_waits_until_the_host_has_applied_a_limit(flag, monkeypatch):
    monkeypatch.setattr(update, "_warn_of_renamed_disks", mock.Mock())
    monkeypatch.setattr(update, "change_devices", change_devices := mock.Mock(return_value=(SPEC, [])))
    monkeypatch.setattr(update.CloudSettings, "run", lambda _, work: work(None))
    Cli("--endpoints", "127.0.0.1:1").ok("vm", "set", "web", flag, "0", "--within", "7s")
    assert change_devices.call_args.args[-1] == 7


def test_the_switch_admits_one_burst_and_then_the_rate():
    bucket, now_s, sent = TokenBucket(8), 100.0, 0
    while now_s < 110:
        bucket.take(1500, now_s)
        now_s, sent = now_s + bucket.delay_s(now_s), sent + 1500
    assert sent == pytest.approx(10_000_000 + burst_bytes(8), abs=1500)


def test_ovn_meters_both_directions_of_a_limited_port():
    def meters(limit_mbit):
        spec = replace(SPEC, segment="ovn:lan:10.0.0.5/24", devices=Devices(net_limit_mbit=limit_mbit))
        view = {VMS + "web": KeyValue((VMS + "web").encode(), encode_record(spec), 1, 1, 1, 0)}
        rows = desired_rows(NetworkState(view, Topology(network={"lan": Network("10.0.0.0/24", "ovn")})))
        return {row["match"]: row["bandwidth"]["rate"] for ref, row in rows.items() if ref.table == "QoS"}

    assert meters(20) == {f'{port} == "prism-v0b4ba9f0"': 20_000 for port in ("inport", "outport")}
    assert not meters(0)


needs_taps = pytest.mark.skipif(
    not os.access("/dev/net/tun", os.R_OK | os.W_OK), reason="this user may not open /dev/net/tun"
)
LIMIT_A_TAP = """
import json, pathlib, sys
from plasmacloud.vmc.host.agent.bridge_nics import create_nic_tap, remove_unused_taps
from plasmacloud.vmc.host.qemu.nic_options import TapMode
from plasmacloud.vmc.model.devices import Nic
from plasmacloud.vmc.network.bridges import iproute
from plasmacloud.vmc.network.tap_limits import limit_tap

def state():
    rates = [it["options"]["rate"] for it in json.loads(iproute("tc", "-json", "qdisc")) if it["kind"] == "tbf"]
    return [rates, iproute("tc", "filter", "show", "dev", tap, "ingress").count("mirred")]

vms, tap, states = pathlib.Path(sys.argv[1]), "plasma-0b4ba9f0", []
iproute("ip", "link", "add", "br0", "type", "bridge")
create_nic_tap(vms, "web", "0b4ba9f0", Nic(slot=0, network="bridge:br0"), TapMode(queues=2))
for limit_mbit in (8, 16, 0, 0, 8):
    limit_tap(tap, limit_mbit)
    states.append(state())
remove_unused_taps(vms, (), ())
print(json.dumps([states, "ifb-" in iproute("ip", "link")]))
"""


@needs_taps
def test_the_limit_of_a_tap_is_changed_lifted_and_removed_with_it(tmp_path):
    require_namespaces()
    argv = ["unshare", "--map-root-user", "--net", sys.executable, "-c", LIMIT_A_TAP, tmp_path]
    one, two, none = [[1_000_000] * 2, 1], [[2_000_000] * 2, 1], [[], 0]
    assert json.loads(subprocess.check_output(argv, timeout=DEADLINE_S)) == [[one, two, none, none, one], False]


SEND_TAGGED_FRAMES = """
import json, os, pathlib, select, sys
from plasmacloud.vmc.host.agent.bridge_nics import create_tap, migrated_tap_features, tap_features
from plasmacloud.vmc.model.devices import TapFeatures
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.network.bridges import iproute, open_tap
from plasmacloud.vmc.network.tap_limits import limit_tap

def passes(sender, receiver, tag):
    for header, payload in ((tag, b"probe"), ("", b"last")):
        os.write(sender, bytes.fromhex(f"ffffffffffff 020000000001 {header} 88b6") + payload.ljust(60))
    frames = b""
    while b"last" not in frames and select.select([receiver], [], [], 30)[0]:
        frames += os.read(receiver, 2000)
    assert b"last" in frames, "an untagged frame was lost"
    return b"probe" in frames

def attach(name, uuid):
    spec = VmSpec(name=name, uuid=uuid * 32, image="x", segment="bridge:br0")
    features = tap_features(spec, "tcg") if sys.argv[2] == "boot" else migrated_tap_features(TapFeatures())
    create_tap(pathlib.Path(sys.argv[1]), spec, features)
    return open_tap(f"plasma-{uuid * 8}")

os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])  # One CPU keeps the frames in order.
iproute("ip", "link", "add", "br0", "up", "type", "bridge")
trunk, tenant, seen = attach("gw", "a"), attach("web@shop", "b"), []
while iproute("bridge", "link").count("forwarding") < 2:
    pass
for limit_mbit in (0, 8, 0):
    limit_tap("plasma-bbbbbbbb", limit_mbit)
    seen += [passes(*ends, tag) for ends in ((tenant, trunk), (trunk, tenant)) for tag in ("8100 0078", "88a8 0078")]
os.close(tenant)
other = attach("other", "b")
while iproute("bridge", "link").count("forwarding") < 2:
    pass
print(json.dumps([any(seen), passes(other, trunk, "8100 0078")]))
"""


@needs_taps
@pytest.mark.parametrize("arrival", ["boot", "migration from a host without the filter"])
def test_only_guests_of_the_default_project_exchange_tagged_frames_whatever_their_limit(tmp_path, arrival):
    require_namespaces()
    argv = ["unshare", "--map-root-user", "--net", sys.executable, "-c", SEND_TAGGED_FRAMES, tmp_path, arrival]
    assert json.loads(subprocess.check_output(argv, timeout=DEADLINE_S)) == [False, True]


def test_guests_that_start_together_all_get_their_weights_although_systemd_fails_once(tmp_path, monkeypatch):
    requests, creating, written = [], [], {}

    def create_parent():
        creating.append(None)
        time.sleep(0.01)
        requests.append(len(creating))
        creating.pop()
        if len(requests) == 1:
            raise ConfigError("systemd has not created the scope")
        return tmp_path

    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(control_groups, "MOUNT", tmp_path / "missing")
    monkeypatch.setattr(guest_groups, "_RETRY_S", 0.05)
    monkeypatch.setattr(guest_groups, "_create_parent", create_parent)
    monkeypatch.setattr(guest_groups, "_write", lambda *_: None)
    monkeypatch.setattr(guest_groups, "_limit", lambda *_: None)
    monkeypatch.setattr(guest_groups, "_set_weight", lambda group, weight: written.update({group.name[0]: weight}))
    running = {"uuid": SPEC.uuid, "generation": 1, "state": GuestState.RUNNING, "pid": os.getpid(), "started_ns": 0}
    guests = [GuestView(vm=name, **running) for name in "abc"]

    async def start_together():
        groups = guest_groups.GuestGroups("kvm")
        async with asyncio.timeout(DEADLINE_S), in_background(groups.run()):
            groups.follow(guests, {"a": 1, "b": 2, "c": 8})
            while len(written) < len(guests):
                await asyncio.sleep(0.01)
            assert written == {"a": 10, "b": 20, "c": 80}
            await asyncio.gather(*(groups.limit(guest, [1], 0.5) for guest in guests))

    asyncio.run(start_together())
    assert set(requests) == {1}, "systemd refuses a second request for the same scope"


def limited_threads(pid: int) -> tuple[set[int], float]:
    """Return the threads that have a guest's CPU limit, and that limit in cores."""
    vcpus = control_groups.guest_group(pid) / control_groups.VCPUS
    names = ("cgroup.threads", "cpu.max") if control_groups.is_unified(vcpus) else ("tasks", "cpu.cfs_quota_us")
    threads, (quota, *_) = ((vcpus / name).read_text().split() for name in names)
    return set(map(int, threads)), int(quota) / 100_000 if quota.isdecimal() else 0


def test_a_cpu_limit_covers_the_vcpus_and_is_reported_only_once_it_does(world: World) -> None:
    def reported(cores: float):
        def settled():
            plugged = world.read(REPORTS + world.vm, Report).plugged
            return plugged if plugged.devices.cpu_limit == cores or plugged.problem else None

        return wait_until(settled, "the host has reported the limit")

    world.launch(hardware=4, cpus=2, devices=Devices(cpu_limit=0.5))
    report = world.wait_until(RunState.RUNNING)
    assert report.plugged.devices.cpu_limit == 0, "it is applied only in the phase RUNNING"
    world.set_phase(Phase.RUNNING)
    if problem := reported(0.5).problem:
        assert "the CPU limit is not in effect" in problem
        assert not os.access(control_groups.cpu_group(), os.W_OK), problem
        return
    vcpus = {cpu["thread-id"] for cpu in world.ask_qemu("query-cpus-fast")}
    threads, cores = limited_threads(report.pid)
    assert (vcpus <= threads, report.pid in threads, cores) == (True, False, 0.5)
    assert control_groups.cpu_statistics(report.pid) is not None

    spec = replace(world.read(VMS + world.vm, VmSpec), devices=Devices())
    world.client.put(VMS + world.vm, encode_record(spec))
    reported(0)
    assert limited_threads(report.pid)[1] == 0
    group = control_groups.guest_group(report.pid)
    os.kill(report.pid, signal.SIGKILL)
    wait_until(lambda: not group.exists(), "the group is removed")
