"""The program that `test_real_kernel` runs inside the emulated machine. It records what it sees in /shared.

A whole cluster misses its deadlines there, so the program drives the components directly: two OVN chassis, the
northbound rows, and one guest's TAP interfaces, command line and confinement. Each name is a network namespace::

    guest eth0 - br-int = Geneve = br-int in `h2` - port in `peer`
                   |- router with NAT - uplink - `outside`
                   `- port in `client`, which is being handed over, and reaches `peer` through a load balancer
    guest eth1 - VLAN 20 of br0 - trunk - VLANs 20 and 30 in `switch`
"""

import asyncio
import contextlib
import ctypes
import hashlib
import json
import os
import re
import socket
import struct
import subprocess
import sys
import time
from ipaddress import IPv4Interface
from pathlib import Path

import msgspec

from plasmacloud.client import KeyValue
from plasmacloud.common.network_model import records
from plasmacloud.common.network_model.nics import derived_mac, port_interface
from plasmacloud.common.network_model.state import NetworkState
from plasmacloud.common.network_model.topology import LoadBalancer, Network, Port, Router, SecurityGroup, Topology
from plasmacloud.prismnet.chassis import Chassis
from plasmacloud.prismnet.config import SCHEMAS, HostConfig, environment
from plasmacloud.prismnet.conntrack import open_connections
from plasmacloud.prismnet.controller import read_northbound
from plasmacloud.prismnet.jsonrpc import JsonRpc, OvnError
from plasmacloud.prismnet.northbound import desired_rows
from plasmacloud.prismnet.port_zones import PortZones
from plasmacloud.prismnet.preflight import kernel_has_switch
from plasmacloud.prismnet.probe_sockets import ArpSocket, PingSocket
from plasmacloud.vmc.host.agent.bridge_nics import create_tap, remove_unused_taps, tap_features
from plasmacloud.vmc.host.data_dir import file_stem, run_stem
from plasmacloud.vmc.host.qemu.command_line import Program, qemu_command
from plasmacloud.vmc.host.qemu.confinement import GuestSandbox
from plasmacloud.vmc.host.qemu.monitor import connect
from plasmacloud.vmc.model.devices import Devices, Nic
from plasmacloud.vmc.model.records import VmSpec
from plasmacloud.vmc.model.storage_records import Export
from plasmacloud.vmc.network.bridges import has_kernel_datapath
from plasmacloud.vmc.qemu_programs import find_qemu

STEP_S = 900.0
EPOCH = 1
PAYLOAD = hashlib.shake_128(b"payload").digest(1 << 20)
CENTRAL, HOST = Path("/central"), Path("/host")
SPEC = VmSpec(
    name="web",
    uuid="0b4ba9f0-8bd9-4ed8-a1ba-0d7a27dfb7a5",
    image="shell",
    cpus=2,
    memory_mib=256,
    hardware=4,
    segment="ovn:lan:10.0.0.5/24",
    devices=Devices(disk_bus="scsi", nics=(Nic(slot=1, network="bridge:br0", vlan=20),)),
)
TOPOLOGY = Topology(
    network={"lan": Network("10.0.0.0/24", backend="ovn", subnet6="fd00:1::/64")},
    router={"gw": Router(("lan",), address="192.0.2.10/24", via="192.0.2.1")},
    group={"web": SecurityGroup(members=("web",), allow=("tcp/80",))},
    port={"peer": Port("lan", "h2", "10.0.0.9"), "client": Port("lan", "h1", "10.0.0.8")},
    balancer={"db": LoadBalancer("10.0.0.50", 5432, ("peer",), member_port=7000)},
)
CLIENT = port_interface("client")
WIRING = f"""
for name in h2 peer client outside switch; do ip netns add $name; done
ip link add underlay up type veth peer name underlay netns h2
ip address add 10.1.0.1/24 dev underlay
ip -n h2 address add 10.1.0.2/24 dev underlay; ip -n h2 link set underlay up
ip -n h2 link add {port_interface("peer")} type veth peer name eth0 netns peer
ip -n peer link set eth0 address {derived_mac("10.0.0.9")} mtu 1442 up; ip -n peer address add 10.0.0.9/24 dev eth0
ip -n peer address add fd00:1::9/64 dev eth0 nodad
ip link add {CLIENT} type veth peer name eth0 netns client
ip -n client link set eth0 address {derived_mac("10.0.0.8")} mtu 1442 up; ip -n client address add 10.0.0.8/24 dev eth0
ip link add uplink type veth peer name eth0 netns outside
ip -n outside link set eth0 up; ip -n outside address add 192.0.2.1/24 dev eth0
ip link add br0 up type bridge vlan_filtering 1
ip link add trunk address f8:f2:1e:00:00:01 master br0 up type veth peer name trunk netns switch
ip -n switch link set trunk up; ip -n switch address add 10.2.1.1/24 dev trunk
for vlan in 20 30; do
    bridge vlan add dev trunk vid $vlan
    ip -n switch link add link trunk name vlan$vlan up type vlan id $vlan
    ip -n switch address add 10.2.$vlan.1/24 dev vlan$vlan
done
ip netns exec switch sh -c 'echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore'
for name in peer outside switch; do ip netns exec $name busybox httpd -h /tmp >/dev/null; done
"""
ADVERTISE = """import socket
sender = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
sender.sendto(bytes.fromhex("86000000 40001000") + bytes(8), ("ff02::1", 0, 0, socket.if_nametoindex("eth0")))
"""
DATABASES = f"""
ovsdb-tool create nb.db {SCHEMAS["nb"]}; ovsdb-tool create sb.db {SCHEMAS["sb"]}
for name in nb sb; do ovsdb-server --detach --no-chdir --remote=punix:$name.sock $name.db; done
ovn-nbctl --db=unix:nb.sock init
ovn-northd --detach --no-chdir --ovnnb-db=unix:nb.sock --ovnsb-db=unix:sb.sock
"""


def observe(name, value):
    with open("/shared/observations", "a") as file:
        print(json.dumps([name, value]), file=file)


def shell(script, **options):
    return subprocess.check_output(["sh", "-ec", script], text=True, timeout=STEP_S, **options).strip()


async def until(condition):
    async with asyncio.timeout(STEP_S):
        while not (result := condition()):
            await asyncio.sleep(1)
    return result


async def start_central():
    CENTRAL.mkdir()
    shell(DATABASES, cwd=CENTRAL, env=environment(CENTRAL))
    vm = records.VmSummary(SPEC.uuid, SPEC.segment, host="h1")
    stored = {records.TOPOLOGY: TOPOLOGY, records.VMS + SPEC.name: vm, records.OWNERS + SPEC.name: vm}
    stored[records.HOSTS + "h1"] = records.Host("10.1.0.1", "10.1.0.1", ("public",))
    stored[f"{records.MOVING}{CLIENT}/h2"] = ""
    view = {key: KeyValue(key.encode(), msgspec.json.encode(it), EPOCH, EPOCH, 1, 0) for key, it in stored.items()}
    database = JsonRpc(CENTRAL / "nb.sock")
    state = NetworkState(view)
    transaction = (await read_northbound(database)).transaction(state, desired_rows(state), EPOCH)
    await database.transact("OVN_Northbound", *transaction, timeout=STEP_S)


async def run_chassis(number, uplinks):
    """Reconcile a chassis until it has applied the topology. Its processes keep running, and are adopted next time."""
    config = HostConfig(
        name=f"h{number}",
        directory=Path(f"/ovn{number}"),
        address=f"10.1.0.{number}",
        tunnel_address=IPv4Interface(f"10.1.0.{number}"),
        tunnel_interface="",
        userspace=not kernel_has_switch(),
        uplinks=uplinks,
        tls=None,
    )
    config.directory.mkdir(exist_ok=True)
    chassis = Chassis(config)
    await chassis.start()
    async with asyncio.timeout(STEP_S), asyncio.TaskGroup() as group:
        tasks = [group.create_task(daemon.run()) for daemon in (chassis.conf, chassis.vswitchd, chassis.controller)]
        while chassis.revision < EPOCH:
            await asyncio.sleep(1)
            try:
                await chassis.step()
                if has_kernel_datapath() and chassis.vswitchd.wanted and not chassis.controller.wanted:
                    await chassis.connect(f"unix:{CENTRAL}/sb.sock")
            except OvnError as error:  # The supervisor also takes the next step after a timeout.
                print(config.name, error, flush=True)
        for task in tasks:
            task.cancel()


class Guest:
    """The confined QEMU of `SPEC`, and the shell on its serial console."""

    def __init__(self, taps):
        qemu, stem = find_qemu(), file_stem(SPEC.name, SPEC.uuid)
        shell("qemu-nbd --fork --persistent --bind 127.0.0.1 --format raw -x disk /shared/disk.raw >/dev/null")
        export = Export(uuid=SPEC.uuid, generation=1, name="disk", address="127.0.0.1:10809")
        program = Program(path=qemu.system, arguments=qemu.arguments, accelerator="kvm")
        argv = GuestSandbox(qemu, HOST, "kvm").guest(stem, qemu_command(program, SPEC, export, taps=taps))
        self.process = subprocess.Popen(argv, cwd=HOST)
        self.sockets = f"{HOST}/vms/{run_stem(SPEC.name, SPEC.uuid, 1)}"

    async def boot(self):
        await until(lambda: os.path.exists(f"{self.sockets}.ctl") or self.process.poll() is not None)
        self._reader, self._writer = await asyncio.open_unix_connection(f"{self.sockets}.tty")
        greeting, monitor = await asyncio.open_unix_connection(f"{self.sockets}.qmp")
        await asyncio.wait_for(greeting.readline(), STEP_S)
        monitor.close()
        await self.ask("cont")
        await self._read_until("the guest is ready")

    async def ask(self, command):
        async with connect(f"{self.sockets}.ctl", within_s=STEP_S) as monitor:
            return await monitor.execute(command)

    async def run(self, command):
        self._writer.write(f"echo begin; {command}; echo; echo end\n".encode())
        await self._read_until("begin")
        return await self._read_until("end")

    async def _read_until(self, last):
        lines = []
        async with asyncio.timeout(STEP_S):
            while (line := (await self._reader.readuntil()).decode(errors="replace").strip()) != last:
                print("guest:", line, flush=True)
                lines.append(line)
        return "\n".join(lines).strip()


async def observe_hardware(guest):
    observe("kvm", (await guest.ask("query-kvm"))["enabled"])
    observe("status", shell(f"grep -E '^(Uid|Seccomp):' /proc/{guest.process.pid}/status"))
    observe("sleep", await guest.run("dmesg | grep -o 'supports S0[ S0-9]*'"))
    observe("spinlocks", await guest.run("dmesg | grep -o 'PV spinlocks.*'"))
    observe("entropy", await guest.run("head -c 16 /dev/hwrng | wc -c"))
    observe("page reporting", await guest.run("dmesg | grep -o 'Free page reporting.*'"))
    observe("generation ID", await guest.run("cat /sys/bus/acpi/devices/QEMUVGID*/status"))
    write = "echo written | dd of=/dev/sda seek=100 conv=fsync 2>/dev/null"
    await guest.run(f"until [ -b /dev/sda ]; do sleep 1; done; {write}")


async def observe_networks(guest):
    await guest.run("ifconfig eth0 mtu 1442 up; ifconfig eth1 10.2.20.5 netmask 255.255.0.0 up")
    observe("queues", await guest.run("echo $(ls /sys/class/net/eth0/queues /sys/class/net/eth1/queues | grep ^rx)"))
    observe("features", await guest.run("cat /sys/class/net/eth0/device/features"))
    observe("dhcp", await guest.run("udhcpc -i eth0 -q -n -t 30 -s /bin/true"))
    await guest.run("ifconfig eth0 10.0.0.5 netmask 255.255.255.0; route add default gw 10.0.0.1")
    for name, address in (("geneve", "10.0.0.9"), ("nat", "192.0.2.1"), ("vlan", "10.2.20.1")):
        observe(name, await guest.run(f"wget -qO /{name} http://{address}/payload && md5sum </{name}"))
    await guest.run("ip address add fd00:1::5/64 dev eth0; while ip address | grep -q tentative; do sleep 1; done")
    shell(f"ip netns exec peer {sys.executable} -IS", input=ADVERTISE)
    observe("ipv6", await guest.run("wget -qO- http://[fd00:1::9]/payload | md5sum"))
    observe("ipv6 routers", await guest.run("ip -6 route | grep -o 'via [^ ]*'"))
    probe = "for vlan in 1 20 30; do ping -qc1 -W5 10.2.$vlan.1 >/dev/null && echo $vlan; done"
    observe("reachable VLANs", await guest.run(probe))
    await guest.run("httpd -p 80 -h /; httpd -p 81 -h /")
    fetch = "ip netns exec peer timeout {} busybox wget -qO- http://10.0.0.5:{}/geneve"
    observe("allowed port", shell(f"{fetch.format(120, 80)} | md5sum"))
    observe("blocked port", shell(f"{fetch.format(10, 81)} | wc -c"))
    observe("vhost wakeups", vhost_wakeups(guest.process.pid))
    observe("datapath", shell("ovs-dpctl show"))
    observe("bridge address", shell("cat /sys/class/net/br0/address"))


def socket_in(namespace):
    with open("/proc/thread-self/ns/net") as home, open(f"/run/netns/{namespace}") as there:
        ctypes.CDLL(None).setns(there.fileno(), 0)
        made = socket.socket()
        ctypes.CDLL(None).setns(home.fileno(), 0)
    made.settimeout(120)
    return made


def receive(connection, timeout_s=120):
    connection.settimeout(timeout_s)
    try:
        return connection.recv(100).decode()
    except OSError as error:
        return type(error).__name__


async def observe_handover():
    """Lose a balanced connection's entry, as a migration does, and restore it after the member has sent more."""
    (listener := socket_in("peer")).bind(("", 7000))
    listener.listen()
    await until(lambda: shell("ovn-sbctl --db=unix:/central/sb.sock find service_monitor status=online"))
    client = await until(lambda: not (it := socket_in("client")).connect_ex(("10.0.0.50", 5432)) and it)
    member, zones = listener.accept()[0], PortZones(Path("/ovn1"))
    connections, zone = open_connections(await zones.read(CLIENT)), await zones._zone(CLIENT)
    appctl = "ovs-appctl -t /ovn1/vswitchd.ctl dpctl/{}-conntrack {} zone=" + str(zone)
    shell(appctl.format("flush", ""))
    member.send(b"early")
    before = receive(client, 2)
    await zones.install(CLIENT, [each._replace(reply=each.reply._replace(source="10.0.0.7")) for each in connections])
    await zones.install(CLIENT, [*connections])
    after = receive(client)
    client.send(b"reply")
    reply = receive(member)
    observe("entry", shell(appctl.format("dump", "-s")))
    member.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    member.close()
    observe("accepts resets", shell("cat /proc/sys/net/netfilter/nf_conntrack_tcp_ignore_invalid_rst"))
    observe("handover", [before, after, reply, receive(client, 30)])


async def observe_probes():
    responders = []
    for probes, target in ((ArpSocket("uplink"), "192.0.2.1"), (PingSocket("10.1.0.1"), "10.1.0.2")):
        with contextlib.closing(probes):
            probes.probe([target], works_elsewhere=True)
            responders.append(await until(lambda probes=probes, target=target: probes.responder([target])))
    observe("responders", responders)


def vhost_wakeups(pid):
    """Return how often each of a QEMU's vhost threads has run."""
    statuses = shell(f"cat $(grep -slx 'Name:.vhost-{pid}' /proc/[0-9]*/task/*/status) /dev/null")
    return [int(count) for count in re.findall(r"^voluntary_ctxt_switches:\s(\d+)", statuses, re.MULTILINE)]


async def main():
    shell(WIRING)
    await start_central()
    print(f"{time.monotonic():.0f} s: starting the switches", flush=True)
    shell(f"ip netns exec h2 {sys.executable} {__file__} h2 >&2")
    await run_chassis(1, {"public": "uplink"})
    await observe_probes()
    await observe_handover()
    taps = tap_features(SPEC, "kvm")
    create_tap(HOST / "vms", SPEC, taps)
    await run_chassis(1, {"public": "uplink"})
    print(f"{time.monotonic():.0f} s: starting the guest", flush=True)
    guest = Guest(taps)
    await guest.boot()
    await observe_hardware(guest)
    await observe_networks(guest)
    guest.process.kill()
    guest.process.wait(STEP_S)
    remove_unused_taps(HOST / "vms", (), ())
    observe("TAPs left", shell("ip tuntap list"))


if __name__ == "__main__":
    if sys.argv[1:] == ["h2"]:
        asyncio.run(run_chassis(2, {}))
    elif sys.argv[1:] == ["inside-the-emulated-machine"]:
        (HOST / "vms").mkdir(parents=True)
        Path("/tmp/payload").write_bytes(PAYLOAD)
        asyncio.run(main())
    else:
        sys.exit("this program reconfigures the network; run it only through test_real_kernel.py")
