"""Lab example: one host that runs HAProxy in front of one node of an HTTP service. The two fail together.

Clients connect only to the proxy. The service listens on the same ports on a second loopback address.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

from plasmacloud.base.process import die_with_parent

BEHIND = "127.0.0.2"
STOP_S = 10.0
CONFIGURATION = """\
global
  maxconn 400
  nbthread 1
defaults
  mode http
  timeout connect 200ms
  timeout client 30s
  timeout server 5s
  retries 0
  http-reuse never
frontend clients
  bind 127.0.0.1:{port}
  use_backend leader if {{ path_beg /items/ }}
  default_backend own
backend own
  server own {behind}:{port}
backend leader
  option httpchk GET /status
  http-check expect string leader
  timeout check 500ms
  default-server check inter 200ms rise 1 fall 1
"""


def main() -> int:
    parser = argparse.ArgumentParser()
    for flag in ("--service", "--name", "--data", "--members"):
        parser.add_argument(flag, required=True)
    given = parser.parse_args()
    members = {name: ports for name, *ports in (each.split(":") for each in given.members.split(","))}
    haproxy = shutil.which("haproxy") or shutil.which("/usr/sbin/haproxy")
    if haproxy is None:
        sys.exit("haproxy is not installed; on Debian: apt-get install haproxy")
    port, peer_port = members[given.name]
    servers = "".join(f"  server {name} {BEHIND}:{ports[0]}\n" for name, ports in members.items())
    file = Path(given.data, "haproxy.cfg")
    file.write_text(CONFIGURATION.format(port=port, behind=BEHIND) + servers)

    peers = ",".join(f"{name}={BEHIND}:{ports[1]}" for name, ports in members.items() if name != given.name)
    service = [sys.executable, given.service, "--name", given.name, "--data", given.data, "--peers", peers]
    service += ["--host", BEHIND, "--port", port, "--peer-port", peer_port]
    start = partial(subprocess.Popen, preexec_fn=partial(die_with_parent, os.getpid()))
    children = [start([haproxy, "-db", "-f", str(file)]), start(service)]
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    try:
        os.wait()
    finally:
        for child in children:
            child.terminate()
            child.wait(STOP_S)
    return 1  # the proxy or the service exited unexpectedly


if __name__ == "__main__":
    sys.exit(main())
