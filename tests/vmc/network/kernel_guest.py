"""A card with a Linux kernel behind it, which is this machine's: ``kernel_guest.py PATH MAC ADDRESS COMMAND …``.

It runs in a network namespace of its own, and its frames go to the switch as those of QEMU do. The command finds the
card as ``card0``, with the address; ``-``: without one. It ends with the command.
"""

import fcntl
import os
import select
import socket
import struct
import subprocess
import sys


def main(path: str, mac: str, address: str, *command: str) -> int:
    """The command's exit code."""
    cable = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    cable.setblocking(False)
    cable.bind(f"{path}.nic")
    card = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(card, 0x400454CA, struct.pack("16sH22x", b"card0", 0x1002))
    subprocess.run(["ip", "link", "set", "card0", "address", mac, "up"], check=True)
    if address != "-":
        subprocess.run(["ip", "address", "add", f"{address}/8", "dev", "card0"], check=True)
    running = subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *command])  # tests kill this process
    while running.poll() is None:
        for ready in select.select([cable, card], [], [], 0.05)[0]:
            try:
                if ready is cable:
                    os.write(card, cable.recv(1 << 16))
                else:
                    cable.sendto(os.read(card, 1 << 16), f"{path}.port")
            except OSError:
                pass  # lost, as frames may be
    return running.returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
