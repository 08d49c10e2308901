"""A member that is started with etcd's flags, as kubeadm and Patroni's guides write them, obeys each of them."""

import base64
import http.client
import json
import os
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from plasmacloud.base.errors import ConfigError
from plasmacloud.base.pki import init_authority, issue
from plasmacloud.base.process import ManagedProcess, free_ports
from plasmacloud.base.tls import ClientTls, ServerTls, TlsFiles, TlsPolicy
from plasmacloud.chainfire.replica.auto_compaction import HistoryRetention, Retention
from plasmacloud.chainfire.security import make_policy
from plasmacloud.chainfire.wal_directory import check_link, place_log
from plasmacloud.cli.chainfire.etcd_flags import listen_urls, members_to_join, read_config_file, translate
from plasmacloud.client import ClientError, Compacted, SyncClient, Txn, put
from support.cli import PLASMA, run_process
from support.store import SERVE
from support.wait import DEADLINE_S, wait_until


def revoke(pki: Path, *names: str) -> Path:
    """Write the CA's revocation list."""
    authority = x509.load_pem_x509_certificate((pki / "ca.crt").read_bytes())
    key: Any = serialization.load_pem_private_key((pki / "ca.key").read_bytes(), None)
    then = datetime.now(UTC) - timedelta(hours=1)
    builder = x509.CertificateRevocationListBuilder(authority.subject, then, then + timedelta(days=1))
    for name in names:
        serial = x509.load_pem_x509_certificate((pki / f"{name}.crt").read_bytes()).serial_number
        builder = builder.add_revoked_certificate(x509.RevokedCertificateBuilder(serial, then).build())
    (pki / "crl.new").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    return (pki / "crl.new").replace(pki / "crl.pem")


class Member:
    """A member with the command line of kubeadm's static pod, and further flags."""

    def __init__(self, directory: Path, name: str, ports: list[int], cluster: str, *more: str) -> None:
        self.pki = pki = directory / "pki"
        self.client, self.peer, self.local, self.metrics = ports
        self.data_dir, self.log = directory / name, directory / f"{name}.log"
        self.argv = [
            *SERVE,
            f"--advertise-client-urls=https://127.0.0.1:{self.client}",
            f"--cert-file={pki}/{name}.crt",
            "--client-cert-auth=true",
            f"--data-dir={self.data_dir}",
            "--feature-gates=InitialCorruptCheck=true",
            f"--initial-advertise-peer-urls=https://127.0.0.1:{self.peer}",
            f"--initial-cluster={cluster}{name}=https://127.0.0.1:{self.peer}",
            f"--key-file={pki}/{name}.key",
            f"--listen-client-urls=http://127.0.0.1:{self.local},https://127.0.0.1:{self.client}",
            f"--listen-metrics-urls=http://127.0.0.1:{self.metrics}",
            f"--listen-peer-urls=https://127.0.0.1:{self.peer}",
            f"--name={name}",
            f"--peer-cert-file={pki}/{name}.crt",
            "--peer-client-cert-auth=true",
            f"--peer-key-file={pki}/{name}.key",
            f"--peer-trusted-ca-file={pki}/ca.crt",
            "--snapshot-count=10000",
            f"--trusted-ca-file={pki}/ca.crt",
            *more,
        ]

    @contextmanager
    def running(self) -> Iterator[None]:
        self.log.unlink(missing_ok=True)
        process = ManagedProcess("member", self.argv, log_path=self.log, env=dict(os.environ))
        process.start()
        try:
            wait_until(lambda: not process.running or "ready to serve" in self.log.read_text(), "the member is ready")
            assert process.running, self.log.read_text()
            yield
        finally:
            process.kill()

    def connect(self, name: str = "client") -> SyncClient:
        return SyncClient([f"127.0.0.1:{self.client}"], timeout=DEADLINE_S, tls=ClientTls(TlsFiles.of(self.pki, name)))


def request(port: int, path: str, body: object = None) -> tuple[int, str]:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)) as connection:
        connection.request("GET" if body is None else "POST", path, None if body is None else json.dumps(body))
        response = connection.getresponse()
        return response.status, response.read().decode()


def make_pki(directory: Path) -> Path:
    init_authority(directory / "pki")
    for name in ("n1", "n2"):
        issue(directory / "pki", name, ["127.0.0.1"])
    for name in ("client", "leaver"):
        issue(directory / "pki", name, client_only=True)
    return directory / "pki"


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    directory = tmp_path_factory.mktemp("settings")
    flags = [
        *("--max-txn-ops=1024", "--max-request-bytes=4194304", "--watch-progress-notify-interval=200ms"),
        *("--auto-compaction-retention=1s", "--heartbeat-interval=100", "--election-timeout=500"),
        *("--grpc-keepalive-interval=1s", "--grpc-keepalive-timeout=3s", "--tls-min-version=TLS1.3"),
        f"--client-crl-file={revoke(make_pki(directory))}",
    ]
    started = Member(directory, "n1", free_ports(4), "", *flags)
    with started.running():
        yield started


def test_request_limits_follow_the_flags(member: Member) -> None:
    with member.connect() as client:
        client.txn(Txn().then(*(put(f"many/{number}", "") for number in range(1024))))
        client.put("large", bytes(4_000_000))
        with pytest.raises(ClientError, match="too many operations"):
            client.txn(Txn().then(*(put(f"many/{number}", "") for number in range(1025))))
        with pytest.raises(ClientError, match="request is too large"):
            client.put("large", bytes(4_194_304))


def test_history_older_than_the_retention_is_compacted(member: Member) -> None:
    with member.connect() as client:
        old = client.put("aging", "1").header.revision
        client.put("aging", "2")

        def compacted() -> bool:
            try:
                client.get("aging", revision=old)
            except Compacted:
                return True
            return False

        wait_until(compacted, "the old revision is compacted")


def test_the_metrics_address_serves_health_checks_and_no_data(member: Member) -> None:
    assert "etcd_server_has_leader 1" in request(member.metrics, "/metrics")[1]
    for check in ("serializable_read", "linearizable_read", "data_corruption", "non_learner"):
        assert request(member.metrics, f"/readyz/{check}?verbose") == (200, f"[+]{check} ok\nok\n")
    assert "linearizable" not in request(member.metrics, "/readyz?verbose&exclude=linearizable_read")[1]
    assert request(member.metrics, "/livez/serializable_read") == (200, "ok\n")
    assert request(member.metrics, "/v3/kv/range", {"key": "YQ=="})[0] == 404
    assert request(member.local, "/v3/kv/range", {"key": "YQ=="})[0] == 200


@pytest.mark.extended
def test_a_quiet_watch_gets_progress_notifications_and_outlives_several_pings(member: Member) -> None:
    """The gateway's own end of the stream answers each PING within the same tick of the clock."""
    with closing(http.client.HTTPConnection("127.0.0.1", member.local, timeout=DEADLINE_S)) as connection:
        watch = {"create_request": {"key": base64.b64encode(b"quiet").decode(), "progress_notify": True}}
        connection.request("POST", "/v3/watch", json.dumps(watch))
        response = connection.getresponse()
        assert all("header" in json.loads(response.readline())["result"] for _ in range(30))


def test_old_tls_versions_and_revoked_clients_are_refused(member: Member) -> None:
    def admitted(name: str, policy: TlsPolicy) -> bool:
        context = ClientTls(TlsFiles.of(member.pki, name), protocols=("http/1.1",), policy=policy).context
        with closing(
            http.client.HTTPSConnection("127.0.0.1", member.client, context=context, timeout=DEADLINE_S)
        ) as https:
            try:
                https.request("GET", "/version")
                return https.getresponse().status == 200
            except (ssl.SSLError, ConnectionError):
                return False

    assert admitted("leaver", TlsPolicy())
    assert not admitted("leaver", TlsPolicy(max_version=ssl.TLSVersion.TLSv1_2))
    revoke(member.pki, "leaver")
    wait_until(lambda: not admitted("leaver", TlsPolicy()), "the revoked client is refused")
    assert admitted("client", TlsPolicy())


def test_a_revocation_list_file_that_contains_a_certificate_is_refused(tmp_path: Path) -> None:
    pki = make_pki(tmp_path)
    with pytest.raises(ConfigError, match="revocation lists and nothing else"):
        ServerTls(TlsFiles.of(pki, "n1"), require_client=True, policy=TlsPolicy(revoked=pki / "n2.crt"))


@pytest.mark.extended
def test_a_second_member_joins_as_with_kubeadm_and_keeps_its_log_elsewhere(tmp_path: Path) -> None:
    crl = f"--peer-crl-file={revoke(make_pki(tmp_path))}"
    ports = sorted(free_ports(40))
    client, other = [port for port in ports[::2] if port + 1 in ports][:2]  # like 2379 and 2380 on each machine
    rest = [port for port in ports if port not in (client, client + 1, other, other + 1)]
    first = Member(tmp_path, "n1", [client, client + 1, *rest[:2]], "", crl)
    cluster = f"n1=https://127.0.0.1:{first.peer},"
    second = Member(tmp_path, "n2", [other, other + 1, *rest[2:4]], cluster, "--initial-cluster-state=existing", crl)
    with first.running(), first.connect() as client_of_first:
        client_of_first.put("k", "v")
        client_of_first.member_add([f"https://127.0.0.1:{second.peer}"], learner=True)
        with second.running():
            pass
        second.argv.append(f"--wal-dir={tmp_path / 'disk'}")
        for _ in range(2):
            with second.running(), second.connect() as client_of_second:
                assert client_of_second.get("k", serializable=True).kvs[0].value == b"v"
        assert len({segment.parent for segment in (tmp_path / "disk").glob("*/*.wal")}) == 1
        (tmp_path / "disk").rename(tmp_path / "unmounted")
        refused = run_process(*second.argv[len(PLASMA) :])
        assert (refused.returncode, "mount that disk" in refused.stderr) == (6, True)
        (tmp_path / "unmounted").rename(tmp_path / "disk")
        with second.running():
            pass
        revoke(first.pki, "n2")
        refusal = ManagedProcess("n2", second.argv, log_path=second.log, env=dict(os.environ))
        refusal.start()
        try:
            wait_until(lambda: "revoked" in first.log.read_text(), "the revoked peer is refused")
        finally:
            refusal.kill()


@pytest.mark.parametrize("renames", range(3))
def test_a_move_of_the_log_survives_a_crash_at_every_rename(
    tmp_path: Path, renames: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "data/wal").mkdir(parents=True)
    (tmp_path / "data/wal/1.wal").write_text("entries")
    rename, left = Path.rename, iter(range(renames))

    def crashing(path: Path, target: Path) -> Path:
        next(left)
        return rename(path, target)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", crashing)
        try:
            place_log(tmp_path / "data", tmp_path / "disk")
        except StopIteration:
            assert renames < 2
    check_link(tmp_path / "data")
    assert (tmp_path / "data/wal/1.wal").read_text() == "entries"
    place_log(tmp_path / "data", tmp_path / "disk")
    assert [path.name for path in (tmp_path / "data").iterdir()] == ["wal"]
    assert (tmp_path / "data/wal/1.wal").resolve().parents[1] == tmp_path / "disk"


def test_switches_take_go_syntax_and_flags_without_effect_are_reported() -> None:
    args = ["--a=true", "--b", "--b=False", "--snapshot-count", "5", "--enable-v2=true", "--name=x=y"]
    assert translate(args, {"--a", "--b"}) == (["--a", "--name=x=y"], ["--snapshot-count", "--enable-v2"])


@pytest.mark.parametrize(
    "text",
    [
        "name: n1\nwal-dir:\nquota-backend-bytes: 0\nforce-new-cluster: false\nlog-outputs: [a, b]\n"
        "peer-transport-security:\n  cert-file: /a b\n  auto-tls: false\n",
        '# member\nETCD_NAME="n1"\n#ETCD_DEBUG=true\nETCD_LOG_OUTPUTS=a,b # both\nETCD_PEER_CERT_FILE="/a b"\n',
    ],
)
def test_both_kinds_of_configuration_file_become_flags(tmp_path: Path, text: str) -> None:
    (tmp_path / "etcd.conf").write_text(text)
    assert read_config_file(tmp_path / "etcd.conf") == ["--name=n1", "--log-outputs=a,b", "--peer-cert-file=/a b"]


def test_urls_and_cipher_suites_are_translated() -> None:
    assert members_to_join("a=http://10.0.0.1:2380,b=http://10.0.0.2:2380", "b", "0.0.0.0:2379") == ["10.0.0.1:2379"]
    with pytest.raises(ConfigError, match="no certificate"):
        listen_urls("--listen-client-urls", "https://127.0.0.1:2379", has_tls=False)
    suites = [
        "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
        "TLS_AES_128_GCM_SHA256",
    ]
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    make_policy("TLS1.2", "TLS1.3", suites).restrict(context)
    offered = [cipher["name"] for cipher in context.get_ciphers() if cipher["protocol"] == "TLSv1.2"]
    assert offered == ["ECDHE-RSA-AES256-GCM-SHA384", "ECDHE-ECDSA-CHACHA20-POLY1305"]


def test_compaction_targets_respect_the_retention() -> None:
    by_age, by_count, never = map(HistoryRetention, (Retention(seconds=100), Retention(revisions=50), Retention()))
    for now in range(1000):  # one revision per second
        assert max(0, now - 110) <= by_age.compaction_target(now, now) <= max(0, now - 100)
        assert max(0, now - 350) <= by_count.compaction_target(now, now) <= max(0, now - 50)
        assert never.compaction_target(now, now) == 0
