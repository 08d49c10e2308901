"""A TCP probe for one connection to an echo server: ``stream.py FLOW [ADDRESS]``. It uses only the standard library.

Without an address, or with ``::`` for IPv6, it waits for an incoming connection. It prints lines in the format of
`probe`. It never reconnects, so a reset or a wrong echo stops its output permanently.
"""

import socket
import sys
import time

ECHO_PORT, CALLED_PORT = 7000, 7001
_EVERY_S = 0.02
_WITHIN_S = 180


def _connect(address: str) -> socket.socket:
    if address in ("", "::"):
        family = socket.AF_INET6 if address else socket.AF_INET
        return socket.create_server((address, CALLED_PORT), family=family).accept()[0]
    for _ in range(_WITHIN_S):
        try:
            return socket.create_connection((address, ECHO_PORT), timeout=0.5)
        except OSError:
            time.sleep(0.5)
    raise TimeoutError(f"cannot connect to {address}")


def main(flow: str, address: str = "") -> None:
    """Send timestamps and verify their echoes until killed."""
    socket.setdefaulttimeout(_WITHIN_S)
    with _connect(address) as connection, connection.makefile("rb") as echoes:
        connection.settimeout(_WITHIN_S)
        while True:
            connection.sendall(sent := b"%d\n" % time.monotonic_ns())
            if echoes.readline() != sent:
                sys.exit(f"{flow}: the connection was closed or returned a wrong echo")
            print(flow, int(sent), time.monotonic_ns(), flush=True)
            time.sleep(_EVERY_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
