"""A UDP probe that stands in for a guest. It uses only the standard library.

It echoes datagrams on `PORTS`. Each input line is a JSON object with the flows to send from then on: ``{"a>b":
["10.0.1.3", 7000]}``. For each echo it prints the flow, the send time and the receive time.
"""

import contextlib
import json
import os
import selectors
import socket
import sys
import time

PORTS = range(7000, 7256)
EVERY_S = 0.02


def main() -> None:
    """Send and echo datagrams until standard input is closed."""
    flows: dict[str, tuple[str, int]] = {}
    selector, unread, due_s = selectors.DefaultSelector(), b"", 0.0
    selector.register(sys.stdin, selectors.EVENT_READ)
    for port in (*PORTS, 0):
        own = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        own.bind(("", port))
        selector.register(own, selectors.EVENT_READ, own)
    while True:
        for key, _ in selector.select(max(0.0, due_s - time.monotonic())):
            if key.data is None:
                if not (more := os.read(0, 65536)):
                    return
                *lines, unread = (unread + more).split(b"\n")
                flows = json.loads(lines[-1]) if lines else flows
                continue
            with contextlib.suppress(OSError):
                data, sender = key.data.recvfrom(200)
                if key.data is own:
                    print(data.decode(), time.monotonic_ns(), flush=True)
                else:
                    key.data.sendto(data, sender)
        if time.monotonic() >= due_s:
            due_s = time.monotonic() + EVERY_S
            for name, (address, port) in flows.items():
                with contextlib.suppress(OSError):
                    own.sendto(f"{name} {time.monotonic_ns()}".encode(), (address, port))


if __name__ == "__main__":
    main()
