"""A TCP probe for one connection to an echo server: ``stream.py FLOW [ADDRESS [PORT]]``. It needs no packages.

Without an address, or with ``::`` for IPv6, it waits for an incoming connection. It prints lines in the format of
`probe`. It never reconnects, so a reset or a wrong echo stops its output permanently.
"""

import socket
import sys
import time

ECHO_PORT, CALLED_PORT = 7000, 7001
_EVERY_S = 0.02
_WITHIN_S = 180
_listeners: list[socket.socket] = []
"""They stay open, so that the health checks of a load balancer succeed."""


def _connect(address: str, port: int) -> socket.socket:
    if address in ("", "::"):
        family = socket.AF_INET6 if address else socket.AF_INET
        _listeners.append(socket.create_server((address, port or CALLED_PORT), family=family))
        return _listeners[-1].accept()[0]
    for _ in range(_WITHIN_S):
        try:
            return socket.create_connection((address, port or ECHO_PORT), timeout=0.5)
        except OSError:
            time.sleep(0.5)
    raise TimeoutError(f"cannot connect to {address}")


def main(flow: str, address: str = "", port: str = "0") -> None:
    """Send timestamps and verify their echoes until killed."""
    with _connect(address, int(port)) as connection, connection.makefile("rb") as echoes:
        connection.settimeout(_WITHIN_S)
        while True:
            connection.sendall(sent := b"%d\n" % time.monotonic_ns())
            if echoes.readline() != sent:
                sys.exit(f"{flow}: the connection was closed or returned a wrong echo")
            print(flow, int(sent), time.monotonic_ns(), flush=True)
            time.sleep(_EVERY_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
