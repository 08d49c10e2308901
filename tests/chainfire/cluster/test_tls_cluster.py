"""A cluster with mutual TLS: third-party clients, peer authentication, and certificate rotation under load."""

import os
import shutil
import socket
import ssl
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from growing_cluster import Growing
from member_certificates import make_pki

from plasmacloud.base.pki import init_authority, issue
from plasmacloud.base.process import free_ports
from plasmacloud.base.tls import ClientTls, TlsFiles
from plasmacloud.client import ClientError, SyncClient
from plasmacloud.rpc.peer.frames import FRAME_HEADER, FrameType
from plasmacloud.rpc.peer.wire import PROTOCOL_VERSION, Hello, RefusalCode, decode_refusal, encode_hello
from plasmacloud.rpc.proto import rpc_pb2
from reference_etcd import etcd_binary
from support.store import ChainFire, Node
from support.wait import DEADLINE_S, wait_until

MEMBERS = ("n1", "n2", "n3")


@pytest.fixture(scope="module")
def pki(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_pki(tmp_path_factory.mktemp("tls") / "pki")


@pytest.fixture(scope="module")
def tls_cluster(pki: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ChainFire]:
    with ChainFire(
        tmp_path_factory.mktemp("cluster"),
        members=3,
        flags=["--tls", str(pki), "--client-auth"],
        tls=ClientTls(TlsFiles.of(pki, "client")),
    ) as cluster:
        yield cluster


def client_of(cluster: ChainFire, pki: Path, name: str = "client") -> SyncClient:
    return SyncClient(cluster.endpoints, timeout=DEADLINE_S, tls=ClientTls(TlsFiles.of(pki, name)))


def tls_with_ca_only(pki: Path) -> ClientTls:
    return ClientTls(TlsFiles(authority=pki / "ca.crt"))


# Clients


def test_a_client_with_a_certificate_writes_and_reads_at_every_member(tls_cluster: ChainFire, pki: Path) -> None:
    with client_of(tls_cluster, pki) as client:
        client.put("a", "1")
        members = client.member_list().members
    assert all(url.startswith("https://") for m in members for url in (*m.client_urls, *m.peer_urls))
    assert sorted(url.removeprefix("https://") for m in members for url in m.client_urls) == sorted(
        tls_cluster.endpoints
    )
    assert {key: value for key, (value, _, _) in tls_cluster.wait_converged().items()}[b"a"] == b"1"


def test_a_client_learns_why_its_tls_connection_was_refused(tls_cluster: ChainFire, pki: Path, tmp_path: Path) -> None:
    init_authority(tmp_path / "other")
    issue(tmp_path / "other", "client", client_only=True)
    stranger = TlsFiles(tmp_path / "other" / "client.crt", tmp_path / "other" / "client.key", pki / "ca.crt")
    for tls, told in (
        (tls_with_ca_only(pki), "requires a client certificate"),
        (ClientTls(stranger), "does not trust the CA"),
        (ClientTls(TlsFiles(authority=tmp_path / "other" / "ca.crt")), "certificate is not accepted"),
        (None, "this port speaks TLS"),
    ):
        with (
            SyncClient([tls_cluster.endpoints[0]], timeout=DEADLINE_S, tls=tls) as client,
            pytest.raises(ClientError, match=told),
        ):
            client.put("b", "1")
    for told in ("presented no certificate", "unable to get local issuer certificate", "peer does not speak TLS"):
        tls_cluster.nodes[0].wait_for_log(told)


def _etcdctl() -> str:
    found = shutil.which("etcdctl")
    if found is None:
        beside = etcd_binary().parent / "etcdctl"
        found = str(beside) if beside.exists() else None
    if found is None:
        pytest.skip("no etcdctl on this machine (Debian: etcd-client)")
    return found


def run_etcdctl(cluster: ChainFire, *arguments: str) -> subprocess.CompletedProcess[str]:
    endpoints = ",".join(f"https://{endpoint}" for endpoint in cluster.endpoints)
    return subprocess.run(
        [_etcdctl(), "--endpoints", endpoints, "--dial-timeout=60s", "--command-timeout=60s", *arguments],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        env={**os.environ, "ETCDCTL_API": "3"},
        check=False,
    )


def test_etcdctl_is_served_only_with_a_client_certificate(tls_cluster: ChainFire, pki: Path) -> None:
    files = [f"--cacert={pki}/ca.crt", f"--cert={pki}/client.crt", f"--key={pki}/client.key"]
    assert run_etcdctl(tls_cluster, *files, "put", "c", "1").stdout == "OK\n"
    assert run_etcdctl(tls_cluster, *files, "get", "c").stdout == "c\n1\n"
    health = run_etcdctl(tls_cluster, *files, "endpoint", "health", "--cluster")
    assert health.returncode == 0, "the URLs that members publish are dialled"
    assert (health.stdout + health.stderr).count("is healthy") == 3
    added = run_etcdctl(tls_cluster, *files, "member", "add", "n4", "--learner", "--peer-urls=https://127.0.0.1:9")
    assert added.returncode == 0, added.stderr
    member_id = added.stdout.split("Member ")[1].split()[0]  # A short ID is padded with spaces.
    assert run_etcdctl(tls_cluster, *files, "member", "remove", member_id).returncode == 0
    refused = run_etcdctl(tls_cluster, files[0], "--dial-timeout=2s", "--command-timeout=2s", "put", "c", "2")
    assert refused.returncode != 0
    assert run_etcdctl(tls_cluster, *files, "get", "c").stdout == "c\n1\n"


def test_curl_is_served_only_with_a_client_certificate(tls_cluster: ChainFire, pki: Path) -> None:
    curl = shutil.which("curl")
    if curl is None:
        pytest.skip("curl is not installed")
    argv = [curl, "-sS", "--http2", "--max-time", "20", "--cacert", f"{pki}/ca.crt", "-o", os.devnull]
    argv += ["-H", "content-type: application/grpc", "-H", "te: trailers", "--data-binary", "@-", "-w", "%{http_code}"]
    url = f"https://{tls_cluster.endpoints[1]}/grpc.health.v1.Health/Check"

    def ask(*more: str) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(
            [*argv, *more, url], input=b"\0\0\0\0\0", capture_output=True, timeout=DEADLINE_S, check=False
        )

    shown = ask("--cert", f"{pki}/client.crt", "--key", f"{pki}/client.key")
    assert (shown.returncode, shown.stdout) == (0, b"200"), shown.stderr
    refused = ask()
    assert refused.returncode != 0
    assert b"certificate required" in refused.stderr, "curl must receive the TLS alert"


def test_the_health_page_is_served_over_tls(tls_cluster: ChainFire, pki: Path) -> None:
    curl = shutil.which("curl")
    if curl is None:
        pytest.skip("curl is not installed")
    files = ["--cacert", f"{pki}/ca.crt", "--cert", f"{pki}/client.crt", "--key", f"{pki}/client.key"]
    for version in ("--http1.1", "--http2"):
        argv = [curl, "-sS", version, "--max-time", "20", *files, f"https://{tls_cluster.endpoints[0]}/health"]
        done = subprocess.run(argv, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        assert '"health"' in done.stdout, done.stderr


def test_curl_in_plaintext_is_told_to_use_https(tls_cluster: ChainFire) -> None:
    curl = shutil.which("curl")
    if curl is None:
        pytest.skip("curl is not installed")
    argv = [curl, "-sS", "--max-time", "20", f"http://{tls_cluster.endpoints[1]}/health"]
    assert (
        "this port speaks TLS: use https://"
        in subprocess.run(argv, capture_output=True, text=True, timeout=DEADLINE_S).stdout
    )


def test_grpcio_is_served_only_with_a_client_certificate(tls_cluster: ChainFire, pki: Path) -> None:
    read = {name: (pki / name).read_bytes() for name in ("ca.crt", "client.crt", "client.key")}
    credentials = grpc.ssl_channel_credentials(read["ca.crt"], read["client.key"], read["client.crt"])
    with grpc.secure_channel(tls_cluster.endpoints[2], credentials) as channel:
        put = channel.unary_unary(
            "/etcdserverpb.KV/Put", rpc_pb2.PutRequest.SerializeToString, rpc_pb2.PutResponse.FromString
        )
        assert put(rpc_pb2.PutRequest(key=b"d", value=b"1"), timeout=DEADLINE_S).header.revision > 1
    with grpc.secure_channel(tls_cluster.endpoints[2], grpc.ssl_channel_credentials(read["ca.crt"])) as channel:
        put = channel.unary_unary("/etcdserverpb.KV/Put", rpc_pb2.PutRequest.SerializeToString)
        with pytest.raises(grpc.RpcError) as refused:
            put(rpc_pb2.PutRequest(key=b"d", value=b"2"), timeout=DEADLINE_S)
        assert refused.value.code() is grpc.StatusCode.UNAVAILABLE


# The peer port


def greet_as(node: Node, pki: Path, certificate: str, hello: Hello) -> tuple[RefusalCode, str]:
    """Return the member's answer to a peer handshake that is made with the given certificate."""
    context = ClientTls(TlsFiles.of(pki, certificate), check_server_name=False).context
    host, _, port = node.peer.rpartition(":")
    with (
        socket.create_connection((host, int(port)), timeout=DEADLINE_S) as plain,
        context.wrap_socket(plain) as connection,
    ):
        connection.sendall(encode_hello(hello))
        answer = b""
        while len(answer) < 5 or len(answer) < 5 + FRAME_HEADER.unpack_from(answer)[0]:
            data = connection.recv(4096)
            assert data, "hung up without an answer"
            answer += data
    assert answer[4] == FrameType.REFUSAL
    refusal = decode_refusal(answer[5:])
    return refusal.code, refusal.reason


def test_a_member_cannot_be_impersonated_without_its_certificate(tls_cluster: ChainFire, pki: Path) -> None:
    with client_of(tls_cluster, pki) as client:
        listed = client.member_list()
    ids = {member.name: member.id for member in listed.members}
    hello = Hello(
        PROTOCOL_VERSION, PROTOCOL_VERSION, listed.header.cluster_id, ids["n2"], 5, ids["n1"], name="n2", store_id=1
    )
    target = tls_cluster.nodes[0]
    code, reason = greet_as(target, pki, "intruder", hello)
    assert (code, reason) == (
        RefusalCode.CERTIFICATE,
        "peer claims to be 'n2', but its certificate is for 'intruder'",
    )
    honest = Hello(
        PROTOCOL_VERSION,
        PROTOCOL_VERSION,
        listed.header.cluster_id,
        ids["n2"],
        5,
        ids["n1"],
        name="intruder",
        store_id=1,
    )
    code, reason = greet_as(target, pki, "intruder", honest)
    assert code is RefusalCode.CERTIFICATE
    assert "is named 'n2', but the certificate is for 'intruder'" in reason
    code, reason = greet_as(target, pki, "client", hello)
    assert code is RefusalCode.CERTIFICATE
    assert "the certificate of 'client' is not a member certificate" in reason
    target.wait_for_log("is named 'n2', but the certificate is for 'intruder'")
    with client_of(tls_cluster, pki) as client:
        client.put("e", "still here")


# Renewal


def served_serial(address: str, pki: Path) -> int:
    """Return the serial number of the certificate that is served at the address."""
    context = ClientTls(TlsFiles.of(pki, "client"), check_server_name=False).context
    host, _, port = address.rpartition(":")
    with (
        socket.create_connection((host, int(port)), timeout=DEADLINE_S) as plain,
        context.wrap_socket(plain) as connection,
    ):
        shown = connection.getpeercert()
    assert shown is not None
    return int(str(shown["serialNumber"]), 16)


def test_certificates_are_replaced_under_load_without_a_failed_request(tls_cluster: ChainFire, pki: Path) -> None:
    stop = threading.Event()
    failures: list[str] = []
    written = [0, 0, 0]
    # These reload the files. A new ClientTls would fail between the replacement of the key and that of the certificate.
    tls = [ClientTls(TlsFiles.of(pki, "client")) for _ in written]

    def write(number: int) -> None:
        """Write continuously, and reconnect after every 20 writes."""
        while not stop.is_set():
            with SyncClient([tls_cluster.endpoints[number]], timeout=DEADLINE_S, tls=tls[number]) as client:
                for _ in range(20):
                    try:
                        client.put(f"load/{number}", str(written[number]))
                    except ClientError as error:
                        failures.append(f"{number}: {error}")
                        return
                    written[number] += 1

    threads = [threading.Thread(target=write, args=(number,)) for number in range(3)]
    for thread in threads:
        thread.start()
    try:
        wait_until(lambda: min(written) >= 40 or failures, "some load")
        renewed = {name: issue(pki, name, ["127.0.0.1", "localhost"], replace=True).serial for name in MEMBERS}
        issue(pki, "client", client_only=True, replace=True)
        for node in tls_cluster.nodes:
            for address in (node.client, node.peer):
                wait_until(
                    lambda address=address, node=node: served_serial(address, pki) == renewed[node.name],
                    f"the new certificate of {node.name} at {address}",
                )
        before = list(written)
        wait_until(lambda: min(n - b for n, b in zip(written, before, strict=True)) >= 40 or failures, "more load")
    finally:
        stop.set()
        for thread in threads:
            thread.join(DEADLINE_S)
    assert failures == []
    follower = tls_cluster.followers()[0]
    assert tls_cluster.terminate(follower) == 0, (
        "the member must stop cleanly before it restarts with the new certificates"
    )
    tls_cluster.start(follower)
    assert tls_cluster.wait_converged()[b"load/0"][0] == str(written[0] - 1).encode()


# Joining and bootstrapping


@pytest.mark.extended
def test_a_member_joins_over_tls_and_is_known_by_its_name(growing: Growing, tmp_path: Path) -> None:
    pki = make_pki(tmp_path / "pki")
    secured = ("--tls", str(pki), "--client-auth")
    first = growing.launch(growing.node("n1"), "--bootstrap", *secured)
    first.wait_for_log("ready to serve clients")
    second = growing.launch(growing.node("n2"), "--join", f"https://{first.client}", *secured)
    second.wait_for_log("ready to serve clients")
    tls = ClientTls(TlsFiles.of(pki, "client"))
    with SyncClient([first.client], timeout=DEADLINE_S, tls=tls) as client:
        wait_until(lambda: [m.role for m in client.cluster_view().members] == ["voter"] * 2, "two voters")
    plain = growing.launch(growing.node("n3"), "--join", first.client, "--join-timeout", "2s")
    assert plain.process.wait(DEADLINE_S) != 0
    assert "this port speaks TLS" in plain.log


def test_bootstrap_discovery_works_over_tls(growing: Growing, tmp_path: Path) -> None:
    pki = make_pki(tmp_path / "pki")
    ports = free_ports(6)
    nodes = [Node(name, tmp_path, *ports[2 * n : 2 * n + 2], []) for n, name in enumerate(MEMBERS)]
    growing.nodes += nodes
    for node in nodes:
        flags = ("--bootstrap-expect", "3", "--seeds", nodes[0].client, "--seeds", nodes[1].client)
        growing.launch(node, "--tls", str(pki), "--client-auth", *flags)
    for node in nodes:
        node.wait_for_log("ready to serve clients")
    with SyncClient([nodes[2].client], timeout=DEADLINE_S, tls=ClientTls(TlsFiles.of(pki, "client"))) as client:
        assert {member.name for member in client.member_list().members} == set(MEMBERS)


def test_without_client_auth_a_client_needs_only_the_ca_certificate(growing: Growing, tmp_path: Path) -> None:
    pki = make_pki(tmp_path / "pki")
    node = growing.launch(growing.node("n1"), "--tls", str(pki))
    node.wait_for_log("ready to serve clients")
    with SyncClient([node.client], timeout=DEADLINE_S, tls=tls_with_ca_only(pki)) as client:
        client.put("k", "v")
    context = ssl.create_default_context(cafile=str(pki / "ca.crt"))
    context.check_hostname = False
    host, _, port = node.peer.rpartition(":")
    with (
        pytest.raises((ssl.SSLError, ConnectionError), match=r"CERTIFICATE_REQUIRED|reset"),
        socket.create_connection((host, int(port)), timeout=DEADLINE_S) as plain,
        context.wrap_socket(plain) as connection,
    ):
        assert connection.recv(1) == b"?", "the peer port must always require a certificate"
