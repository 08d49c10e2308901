"""What a machine finds out about itself and its peers without the store."""

import asyncio
import itertools
import os
import threading
from datetime import UTC, datetime, timedelta
from unittest.mock import AsyncMock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from plasmacloud.base import pki, reachability
from plasmacloud.base.files.machine_roster import write_roster
from plasmacloud.base.network_links import Link
from plasmacloud.base.process import free_ports
from plasmacloud.base.tls import TlsFiles
from plasmacloud.client import Client
from plasmacloud.cluster.checks import drive_speed, survey
from plasmacloud.cluster.checks.self_report import NOT_RUNNING, link_problem
from plasmacloud.cluster.checks.survey import Contact, Survey, survey_machines
from plasmacloud.cluster.machine_api import make_app
from plasmacloud.cluster.registration import Machine
from plasmacloud.cluster.supervisor.machine_state import MachineState, write_state
from plasmacloud.common.http_api.access import make_access
from plasmacloud.common.http_api.http_session import ConnectionRefused
from plasmacloud.common.http_api.uvicorn_server import HttpServer, bind
from support.virtual_time import in_virtual_time

pytestmark = pytest.mark.filterwarnings("ignore::litestar.exceptions.LitestarDeprecationWarning")
BRIDGE, TAP = Link(1, "vmbr0", "bridge"), Link(2, "tap0", "tun", master=1)
BOND = Link(3, "bond0", "bond", master=1)


@pytest.mark.parametrize(
    ("links", "problem"),
    [
        ([BRIDGE, TAP, Link(4, "eno1", master=1)], ""),
        ([BRIDGE, TAP, Link(4, "eno1", master=1, carrier=False)], "there is no carrier on eno1"),
        ([BRIDGE, Link(2, "veth0", "veth", master=1), Link(4, "eno1", master=1, up=False)], "the interface eno1 is"),
        ([BRIDGE, BOND, Link(4, "eno1", master=3, carrier=False), Link(5, "eno2", master=3)], ""),
        ([Link(1, "eno1.5", "vlan", parent=4), Link(4, "eno1", carrier=False)], "there is no carrier on eno1"),
    ],
)
def test_a_dead_link_is_traced_to_its_nic(links, problem):
    found = link_problem(links[0], links)
    assert found.startswith(problem) if problem else not found


def test_a_drive_is_slow_only_while_its_syncs_are_repeatedly_late(tmp_path, monkeypatch):
    check, recovered = drive_speed.DriveSpeedCheck(tmp_path), threading.Event()
    monkeypatch.setattr(os, "fdatasync", lambda _file: recovered.wait(60))

    def poll(limit_s):
        monkeypatch.setattr(drive_speed, "failure_timeout_s", lambda _seconds: limit_s)
        asyncio.run(check.poll([tmp_path]))
        return [it.kind for it in check.conditions]

    assert [poll(0.05) for _ in range(3)] == [[], [], ["slow-drive"]]
    recovered.set()
    assert poll(60) == []


@pytest.mark.parametrize(("lost_attempts", "contact"), [(2, Contact.REFUSES), (99, Contact.SILENT)])
@in_virtual_time
async def test_a_survey_gives_up_on_a_dead_machine_within_half_a_second(monkeypatch, lost_attempts, contact):
    attempts = itertools.count()

    async def answers(_address):
        await asyncio.sleep(127 if next(attempts) < lost_attempts else 0.05)
        return True

    monkeypatch.setattr(reachability, "_answers", answers)
    monkeypatch.setattr(survey, "read_clock", AsyncMock(side_effect=ConnectionRefused("refused", sent=False)))
    began_s = asyncio.get_running_loop().time()
    assert (await survey._ask("n2", "127.0.0.2", None)).contact is contact
    assert asyncio.get_running_loop().time() - began_s < 0.5


def expire(file, authority_key):
    old, now = x509.load_pem_x509_certificate(file.read_bytes()), datetime.now(UTC)
    dates = now - timedelta(days=9), now - timedelta(days=1)
    builder = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), 1, *dates, list(old.extensions))
    key = serialization.load_pem_private_key(authority_key.read_bytes(), None)
    file.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))


@pytest.mark.parametrize("is_expired", [False, True])
def test_a_survey_needs_no_store_and_tells_the_ways_of_failing_apart(tmp_path, monkeypatch, is_expired):
    """Only the machine API of n2 runs, and the store's endpoint is a closed port."""
    certificates, (port, closed_port) = tmp_path / "pki", free_ports(2)
    pki.init_authority(certificates)
    pki.issue(certificates, "n1", ["127.0.0.1"])
    pki.issue(certificates, "n2", ["127.0.0.2"])
    if is_expired:
        expire(certificates / "n2.crt", certificates / "ca.key")
    write_roster(certificates / "n2.machines", {pki.key_digest(certificates / "n1.crt"): "n1"})
    monkeypatch.setattr(survey, "CLUSTER_PORT", port)
    monkeypatch.setattr(survey, "_ANSWER_S", 60)
    monkeypatch.setattr(reachability, "_WAITS_S", (60,))
    monkeypatch.setattr(
        survey, "read_addresses", lambda _: {f"n{it}": {"cluster": f"127.0.0.{it}"} for it in (1, 2, 3)}
    )
    write_state(tmp_path, MachineState(name="n1", supervisor=0))
    (tmp_path / "endpoints").write_text(f"127.0.0.1:{closed_port}\n")
    peer, tls = Machine(name="n2", url="", run_dir=tmp_path / "n2", pki=certificates), TlsFiles.of(certificates, "n1")
    files = {"tls_cert": peer.tls.certificate, "tls_key": peer.tls.key, "client_ca": tls.authority}
    access = make_access(listen=f"127.0.0.2:{port}", **files)

    async def main():
        async with Client(f"@{tmp_path}/endpoints") as client, Client(f"127.0.0.1:{closed_port}") as outsider:
            assert await survey_machines(outsider, tls) == Survey()
            with bind(access.listen) as listener:
                http = HttpServer(make_app(client, peer, access, insecure=False), access.tls)
                serving = asyncio.ensure_future(http.serve(sockets=[listener]))
                try:
                    return await survey_machines(client, tls)
                finally:
                    http.stop()
                    await serving

    own, n2, n3 = asyncio.run(main()).machines
    assert own.report.conditions == (NOT_RUNNING,)
    assert (n2.contact, n2.report is None) == ((Contact.EXPIRED, True) if is_expired else (Contact.ANSWERS, False))
    assert n2.clock_offset_s is not None
    assert (n3.contact, n3.report) == (Contact.REFUSES, None)
