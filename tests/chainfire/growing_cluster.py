"""Members that bootstrap or join with their own flags, without a fixed initial cluster."""

from pathlib import Path

from plasmacloud.base.process import ManagedProcess, free_ports
from support.store import SERVE, SLOW_TIMERS, Node


class Growing:
    """Starts members with individual flags, and stops all of them at the end."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.nodes: list[Node] = []

    def node(self, name: str) -> Node:
        client, peer = free_ports(2)
        self.nodes.append(Node(name, self.directory, client, peer, []))
        return self.nodes[-1]

    def launch(self, node: Node, *flags: str) -> Node:
        argv = [*SERVE, "--name", node.name, "--data-dir", str(node.data_dir), "--log-level", "debug"]
        argv += ["--listen-client", node.client, "--listen-peer", node.peer, *SLOW_TIMERS, *flags]
        node.process = ManagedProcess(node.name, argv, log_path=node.log_path)
        node.process.start()
        return node

    def start(self, name: str, *flags: str) -> Node:
        node = self.launch(self.node(name), *flags)
        node.wait_for_log("ready to serve clients")
        return node

    def stop(self) -> None:
        for node in self.nodes:
            if node.process is not None:
                node.process.kill()
