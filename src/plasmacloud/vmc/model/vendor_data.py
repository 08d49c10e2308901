"""The cloud-init vendor data that keeps a guest's network working when its MAC address changes.

Without a network-config, cloud-init ties netplan to the MAC address of the first boot, and looks again only for a new
instance ID. A restored copy has a new MAC address, but must keep its instance ID, or its user-data would run again.
cloud-init could rewrite the configuration at every boot instead, but that would undo an administrator's edits.

The hook acts only if the configured NIC is gone. It must not let a copy take its original's IP address, so it leaves a
static address alone, and makes the DHCP client identify itself by its MAC address instead of the copied machine ID.
"""

from typing import Final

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
