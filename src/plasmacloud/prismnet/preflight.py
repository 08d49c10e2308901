"""Whether this host can run OVN as it is told to, before anything is started or changed. Raises `ConfigError`."""

import contextlib
import os
import re
import shutil
import socket
import subprocess
from pathlib import Path
from typing import Final

from plasmacloud.base.address import is_loopback
from plasmacloud.base.errors import ConfigError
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
    """Whether Open vSwitch's module is there; the kernel loads it when it is asked for."""
    if Path("/sys/module/openvswitch").exists():
        return True
    modprobe = shutil.which("modprobe", path=search_path())
    return modprobe is not None and subprocess.run([modprobe, "-nq", "openvswitch"], timeout=20).returncode == 0


def own_address(name: str) -> str:
    """As a number, which is all that OVN takes."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((name, 0))
            address: str = probe.getsockname()[0]
    except (OSError, TypeError) as error:
        raise ConfigError(f"{name!r} is no IPv4 address of this host: {error}") from None
    if address == "0.0.0.0":
        raise ConfigError(f"{name!r} is no address at which other hosts reach this one")
    return address


def check_machine() -> None:
    """Packages, rights and kernel."""
    if missing := [package for program, package in _PACKAGES.items() if not shutil.which(program, path=search_path())]:
        raise ConfigError("OVN is not installed", hint=f"apt-get install {' '.join(missing)}; {_WITHOUT}")
    if not int(re.findall(r"CapEff:\s*(\w+)", Path("/proc/self/status").read_text())[0], 16) & _CAP_NET_ADMIN:
        raise ConfigError("OVN needs the right to administer the network", hint=f"run it as root; {_WITHOUT}")
    try:
        os.close(os.open(TUN, os.O_RDWR))
    except OSError as error:
        raise ConfigError(f"no TUN here: {TUN}: {error.strerror}", hint=f"modprobe tun; {_WITHOUT}") from None
    with contextlib.suppress(OSError, ValueError):
        other = Path("/proc", str(int(Path("/run/openvswitch/ovs-vswitchd.pid").read_text())))
        if (other / "comm").read_text() == "ovs-vswitchd\n" and (other / "ns/net").samefile("/proc/self/ns/net"):
            raise ConfigError(
                "the system's own Open vSwitch runs here, and a host can have only one",
                hint="if nothing uses it: systemctl disable --now ovn-host ovn-central openvswitch-switch",
            )


def check_config(config: HostConfig) -> None:
    """Names, and interfaces: the switch takes all of one, so that the host would lose an address there."""
    if not HOST_NAME.fullmatch(config.name):
        raise ConfigError(f"{config.name!r} cannot be the name of a host")
    given = [*filter(None, [config.tunnel_interface]), *config.uplinks.values()]
    for name in given:
        if name not in interfaces():
            raise ConfigError(f"this host has no interface {name!r}", hint=f"it has {', '.join(interfaces())}")
        if given.count(name) > 1:
            raise ConfigError(f"{name} is named twice", hint="a VLAN of it counts as another interface")
        if address := address_on(name):
            raise ConfigError(
                f"{name} has the address {address}: giving it to the switch would lock out whoever uses that",
                hint="name an interface, or a VLAN of one, that has no address",
            )
    if config.tunnel_interface:
        if config.tunnel_address.network.prefixlen == 32:
            raise ConfigError("--tunnel-interface needs a --tunnel-address with its prefix, such as 10.1.0.1/24")
    elif config.userspace and not is_loopback(config.address):
        raise ConfigError(
            "without Open vSwitch in the kernel, tunnels need an interface of their own",
            hint="--tunnel-interface eth1 --tunnel-address 10.1.0.1/24",
        )
    else:
        own_address(str(config.tunnel_address.ip))
