"""Check that this host can run OVN as configured, before anything is changed. The checks raise `ConfigError`."""

import contextlib
import os
import re
import shutil
import socket
import subprocess
from pathlib import Path
from typing import Final

from plasmacloud.base.address import is_loopback
from plasmacloud.base.errors import ConfigError, reported_as
from plasmacloud.common.network_model.interfaces import address_on, interfaces
from plasmacloud.common.network_model.validation import HOST_NAME
from plasmacloud.prismnet.config import HostConfig, search_path

TUN: Final = Path("/dev/net/tun")
_PACKAGES: Final = {
    "ovs-vswitchd": "openvswitch-switch",
    "ovn-northd": "ovn-central",
    "ovn-controller": "ovn-host",
    "ip": "iproute2",
}
_CAP_NET_ADMIN: Final = 1 << 12
_WITHOUT: Final = "socket networks need none of this: `plasma network create NAME --subnet … --backend socket`"


def kernel_has_switch() -> bool:
    """Return whether the Open vSwitch kernel module is loaded or can be loaded on demand."""
    if Path("/sys/module/openvswitch").exists():
        return True
    modprobe = shutil.which("modprobe", path=search_path())
    return modprobe is not None and subprocess.run([modprobe, "-nq", "openvswitch"], timeout=20).returncode == 0


def own_address(name: str) -> str:
    """Resolve a name to one of this host's IPv4 addresses, since OVN accepts only numeric addresses."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((name, 0))
            address: str = probe.getsockname()[0]
    except (OSError, TypeError) as error:
        raise ConfigError(f"{name!r} is not an IPv4 address of this host: {error}") from None
    if address == "0.0.0.0":
        raise ConfigError(f"{name!r} is a wildcard address; give one that other hosts can connect to")
    return address


def check_machine() -> None:
    """Check the required packages, privileges and kernel support."""
    if missing := [package for program, package in _PACKAGES.items() if not shutil.which(program, path=search_path())]:
        raise ConfigError("OVN is not installed", hint=f"apt-get install {' '.join(missing)}; {_WITHOUT}")
    if not int(re.findall(r"CapEff:\s*(\w+)", Path("/proc/self/status").read_text())[0], 16) & _CAP_NET_ADMIN:
        raise ConfigError("OVN needs the CAP_NET_ADMIN capability", hint=f"run it as root; {_WITHOUT}")
    with reported_as(ConfigError, f"cannot open {TUN}", hint=f"modprobe tun; {_WITHOUT}"):
        os.close(os.open(TUN, os.O_RDWR))
    with contextlib.suppress(OSError, ValueError):
        other = Path("/proc", str(int(Path("/run/openvswitch/ovs-vswitchd.pid").read_text())))
        if (other / "comm").read_text() == "ovs-vswitchd\n" and (other / "ns/net").samefile("/proc/self/ns/net"):
            raise ConfigError(
                "the system's own Open vSwitch is running, and a host can run only one",
                hint="if nothing uses it: systemctl disable --now ovn-host ovn-central openvswitch-switch",
            )


def check_config(config: HostConfig) -> None:
    """Check the names and interfaces. The switch takes over a whole interface, so it must not have an address."""
    if not HOST_NAME.fullmatch(config.name):
        raise ConfigError(f"{config.name!r} is not a valid host name")
    given = [*filter(None, [config.tunnel_interface]), *config.uplinks.values()]
    for name in given:
        if name not in interfaces():
            raise ConfigError(f"this host has no interface {name!r}", hint=f"it has {', '.join(interfaces())}")
        if given.count(name) > 1:
            raise ConfigError(f"{name} is used twice", hint="use a separate VLAN interface for each purpose")
        if address := address_on(name):
            raise ConfigError(
                f"{name} has the address {address}: adding it to the switch would make that address unreachable",
                hint="use an interface or VLAN interface that has no address",
            )
    if config.tunnel_interface:
        if config.tunnel_address.network.prefixlen == 32:
            raise ConfigError("--tunnel-interface needs a --tunnel-address with its prefix, such as 10.1.0.1/24")
    elif config.userspace and not is_loopback(config.address):
        raise ConfigError(
            "the userspace datapath needs a dedicated interface for tunnels",
            hint="--tunnel-interface eth1 --tunnel-address 10.1.0.1/24",
        )
    else:
        own_address(str(config.tunnel_address.ip))
