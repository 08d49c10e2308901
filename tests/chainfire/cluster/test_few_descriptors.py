"""Clients cannot exhaust the file descriptors of a member with a low limit."""

import contextlib
import http.client
import socket
from pathlib import Path

from plasmacloud.client import SyncClient, Unavailable
from support.store import ChainFire, Node
from support.wait import DEADLINE_S, wait_until

DESCRIPTORS = 120


class NodeWithFewDescriptors(Node):
    def argv(self, initial_cluster: str) -> list[str]:
        return ["prlimit", f"--nofile={DESCRIPTORS}:{DESCRIPTORS}", *super().argv(initial_cluster)]


def test_silent_connections_cannot_exhaust_file_descriptors(tmp_path: Path) -> None:
    cluster = ChainFire(tmp_path)
    node = cluster.nodes[0]
    node.__class__ = NodeWithFewDescriptors
    silent: list[socket.socket] = []
    try:
        cluster.start()
        node.wait_for_log("reduces the maximum number of client connections")
        files = Path(f"/proc/{node.process.pid}/fd")
        with SyncClient([node.client], timeout=DEADLINE_S) as client:
            client.put(b"before", b"1")
            host, port = node.client.split(":")
            silent.extend(
                socket.create_connection((host, int(port)), timeout=DEADLINE_S) for _ in range(2 * DESCRIPTORS)
            )
            node.wait_for_log("too many connections: new ones are refused")
            with contextlib.suppress(ConnectionError):
                silent[-1].recv(1)  # Each connection holds a descriptor until the member has refused it.
            client.put(b"beside", b"2")  # This uses the existing connection.
            assert len(list(files.iterdir())) < DESCRIPTORS - 20
        for connection in silent:
            connection.close()

        def writes() -> bool:
            with SyncClient([node.client], timeout=DEADLINE_S) as client:
                client.put(b"after", b"3")
                return client.get(b"beside").kvs[0].value == b"2"

        wait_until(writes, "new clients are let in", tolerate=Unavailable)
    finally:
        for connection in silent:
            connection.close()
        cluster.stop()


def test_http_watches_cannot_exhaust_file_descriptors(tmp_path: Path) -> None:
    """Each HTTP watch also uses an internal connection in the member."""
    cluster = ChainFire(tmp_path)
    node = cluster.nodes[0]
    node.__class__ = NodeWithFewDescriptors
    watching: list[http.client.HTTPConnection] = []
    statuses: list[int] = []
    try:
        cluster.start()
        files = Path(f"/proc/{node.process.pid}/fd")
        with SyncClient(node.client, timeout=DEADLINE_S) as client:
            client.put("before", "1")
            for _ in range(DESCRIPTORS):
                watching.append(http.client.HTTPConnection(node.client, timeout=DEADLINE_S))
                try:
                    watching[-1].request("POST", "/v3/watch", b'{"create_request":{"key":"YQ=="}}')
                    statuses.append(watching[-1].getresponse().status)
                except OSError:  # The member refused the connection.
                    statuses.append(0)
            assert statuses.count(200) > 5
            assert statuses[-1] != 200
            assert len(list(files.iterdir())) < DESCRIPTORS - 20
            client.put("beside", "2")
        for connection in watching:
            connection.close()

        def writes() -> bool:
            with SyncClient(node.client, timeout=DEADLINE_S) as client:
                return client.get("beside").count == 1

        wait_until(writes, "new clients are let in", tolerate=Unavailable)
    finally:
        for connection in watching:
            connection.close()
        cluster.stop()
