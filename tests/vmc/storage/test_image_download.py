"""The import of an image from a URL. All connections are made in network namespaces with no route out."""

import gzip
import hashlib
import sys

import pytest

from plasmacloud.common.http_api.address_guard import refusal
from plasmacloud.sandbox.cloud.plan import roles
from support.cloud import Cloud, cloud_timeout

IMAGE = gzip.compress((b"\xf4".ljust(510, b"\0") + b"\x55\xaa").ljust(1 << 20, b"\0"))
WEB_SERVER = f"""
import http.server, os, socketserver

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        target = self.path.partition("?to=")[2]
        self.send_response(302 if target else 200)
        self.send_header("Location", target)
        self.end_headers()
        self.wfile.write({IMAGE!r})

server = socketserver.TCPServer(("", 80), Handler)
os.fork() or server.serve_forever()
"""


@pytest.mark.parametrize(
    "address",
    ["127.1.2.3", "0.0.0.0", "::", "::1", "::ffff:127.0.0.1", "169.254.1.1", "fe80::1%eth0", "::ffff:10.0.0.1"],
)
def test_own_and_link_local_addresses_are_refused_in_every_notation(address):
    def owns(it):
        return str(it) == "10.0.0.1"

    assert refusal(address, owns)
    assert not refusal("10.0.0.2", owns)


@pytest.mark.release("scenarios")
@cloud_timeout
def test_a_server_downloads_only_a_matching_file_from_another_machine(tmp_path):
    (tmp_path / "web.py").write_text(WEB_SERVER)
    machines = {"n1": roles("store", pool={"replicas": 1}), "web": roles("host")}
    with Cloud(tmp_path, machines, namespaces=True, tls=False) as cloud:
        for name in machines:
            script = f"ip route delete default && {sys.executable} {tmp_path}/web.py >{tmp_path}/{name}.log 2>&1"
            cloud.shell(name, script).check_returncode()
            assert cloud.shell(name, "ip route show default; ip -6 route show default").stdout == ""
        script = "ip address add 192.0.2.1/24 dev eth0 && ip address add 192.0.2.2/24 dev eth0"
        cloud.shell("n1", f"{script} && echo 1 >/proc/sys/net/ipv4/ip_nonlocal_bind").check_returncode()
        cloud.start()
        plasma, (own, web) = cloud.on("n1"), (f"http://{each.address}/" for each in cloud.machines.values())
        download = ("image", "download", "--as", "new", "--checksum", hashlib.sha512(IMAGE).hexdigest())
        for url in (own, "http://localhost/", "http://0x7f000001/", f"{web}?to=http://192.0.2.2/"):
            assert "its own address" in plasma.fails(*download, url)
        assert "link-local" in plasma.fails(*download, f"{web}?to=http://169.254.1.1/")
        assert (tmp_path / "n1.log").read_text() == ""
        assert "SHA-256 is" in plasma.fails(*download[:-1], "0" * 64, web)
        assert plasma.ok(*download, f"{web}?to={web}") == "new: raw, 1.0 MiB\n"
        plasma.ok("vm", "create", "new", "plain", "--stopped")
        assert plasma.json("vm", "show", "plain")["cloud_init"]
