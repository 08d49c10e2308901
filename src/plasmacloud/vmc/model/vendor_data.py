"""The cloud-init vendor data of a VM: its login and network options, its `login_script`, and a hook for a new MAC.

The options are vendor data so that the user data stays as it was written, whatever its format.

Without a network-config, cloud-init ties netplan to the MAC address of the first boot, and looks again only for a new
instance ID. A restored copy has a new MAC address, but must keep its instance ID, or its user-data would run again.
cloud-init could rewrite the configuration at every boot instead, but that would undo an administrator's edits.

The hook acts only if the configured NIC is gone. It must not let a copy take its original's IP address, so it leaves a
static address alone, and makes the DHCP client identify itself by its MAC address instead of the copied machine ID.
"""

from typing import Final

import msgspec

from plasmacloud.vmc.model.guest_login import check_password_hash
from plasmacloud.vmc.model.login_script import login_script
from plasmacloud.vmc.model.network_names import nics_of
from plasmacloud.vmc.model.records import CloudInit, VmSpec
from plasmacloud.vmc.model.user_data import login_user

_HOOK: Final = r"""
file=/etc/netplan/50-cloud-init.yaml
grep -qs 'dhcp4: true' $file || exit 0
grep -q 'addresses:' $file && exit 0
old=$(grep 'macaddress:' $file | grep -Eo '([0-9a-f]{2}:){5}[0-9a-f]{2}')
[ ${#old} = 17 ] || exit 0
grep -qsx "$old" /sys/class/net/*/address && exit 0
grep -qsx "$new" /sys/class/net/*/address || exit 0
sed -i -e "s/$old/$new/" -e '/dhcp-identifier:/d' -e 's/^\( *\)dhcp4: true/&\n\1dhcp-identifier: mac/' $file
netplan generate && systemctl --no-block restart systemd-networkd
"""


def vendor_data(mac: str) -> bytes:
    """Return the boot hook for a guest whose first NIC has this MAC address."""
    return f"#cloud-boothook\n#!/bin/sh\nnew={mac.lower()}{_HOOK}".encode()


def vendor_data_of(spec: VmSpec, seed: CloudInit) -> bytes:
    """Return the whole vendor data of a VM, which may be empty."""
    config: dict[str, object] = {"user": {"name": seed.user}} if seed.user else {}
    hook = b""
    login = f"#cloud-boothook\n{login_script(seed, spec.login, at_boot=True)}".encode() if spec.login else b""
    if login_user(seed) == "root":
        config["disable_root"] = False
    if seed.password_hash:
        config |= {"password": check_password_hash(seed.password_hash), "chpasswd": {"expire": False}}
    if not seed.network_config and spec.managed_network:
        config["updates"] = {"network": {"when": ["boot-new-instance", "boot"]}}
    elif not seed.network_config and spec.vendor_data and (nics := nics_of(spec)):
        hook = vendor_data(nics[0].mac_address(spec.uuid))
    if not config and not login:
        return hook
    parts = (b"#cloud-config\n" + msgspec.json.encode(config) if config else b"", hook, login)
    return b"#cloud-config-archive\n" + msgspec.json.encode([{"content": part.decode()} for part in parts if part])
