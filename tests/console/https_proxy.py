"""HAProxy in front of a console, ending TLS as an operator's reverse proxy does."""

import contextlib
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from plasmacloud.base import pki
from plasmacloud.base.process import ManagedProcess, free_ports
from support.wait import wait_until

_CONFIG = """
defaults
  mode http
  option forwardfor
  timeout connect 1m
  timeout client 10m
  timeout server 10m
listen console
  bind 127.0.0.1:{port} ssl crt {certificate}
  http-request set-header X-Forwarded-Proto https
  server console {console}
"""


@contextlib.contextmanager
def https_proxy(directory: Path, console_url: str) -> Iterator[str]:
    """Yield the proxy's URL. The browser does not know its certificate's CA."""
    if (program := shutil.which("haproxy") or shutil.which("haproxy", path="/usr/sbin")) is None:
        pytest.skip("HAProxy is not installed (Debian: haproxy)")
    pki.init_authority(authority := directory / "pki")
    pki.issue(authority, "proxy", ["127.0.0.1"])
    both = directory / "proxy.pem"
    both.write_bytes((authority / "proxy.crt").read_bytes() + (authority / "proxy.key").read_bytes())
    (port,), config, log = free_ports(1), directory / "haproxy.cfg", directory / "haproxy.log"
    config.write_text(_CONFIG.format(port=port, certificate=both, console=console_url.removeprefix("http://")))
    process = ManagedProcess("haproxy", [program, "-db", "-f", str(config)], log_path=log)
    process.start()
    try:
        address = ("127.0.0.1", port)
        wait_until(lambda: not socket.create_connection(address).close(), "it listens", tolerate=OSError)
        yield f"https://127.0.0.1:{port}"
    finally:
        process.stop()
