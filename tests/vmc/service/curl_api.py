"""A VM API server, with curl as its client."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from plasmacloud.base.process import ManagedProcess, free_ports
from support.cli import PLASMA
from support.store import Store
from support.wait import wait_until


class Response(NamedTuple):
    """A status code and the decoded body, which is None if it was empty."""

    status: int
    body: Any


class Api:
    """`plasma vm serve` as a process, and curl."""

    def __init__(self, store: Store, directory: Path, *flags: str, scheme: str = "http") -> None:
        if shutil.which("curl") is None:
            pytest.skip("curl is not installed")
        (port,) = free_ports(1)
        self.url = f"{scheme}://127.0.0.1:{port}"
        argv = [*PLASMA, "vm", "serve", "--listen", f"127.0.0.1:{port}"]
        argv += ["--endpoints", store.address, *flags]
        argv += [] if "--timeout" in flags else ["--timeout", "30s"]
        self.process = ManagedProcess("api", argv, log_path=directory / "api.log")

    def start(self) -> None:
        self.process.start()
        log = self.process.log_path.read_text
        wait_until(lambda: "serving" in log() or not self.process.running, "the API is ready", explain=log)
        assert self.process.running, log()

    def curl(self, method: str, path: str, body: object = None, *options: str) -> Response:
        data = [] if body is None else ["--data-binary", body if isinstance(body, str) else json.dumps(body)]
        argv = ["curl", "--silent", "--show-error", "--max-time", "60", "-X", method, *data, *options]
        argv += ["--write-out", "\n%{http_code}", self.url + path]
        text, _, status = subprocess.run(argv, capture_output=True, text=True, check=True).stdout.rpartition("\n")
        return Response(int(status), json.loads(text) if text else None)
