"""Neither a renewal, a wrong clock nor an operator's own certificate locks a machine out."""

import asyncio
import contextlib
import socket
from datetime import UTC, datetime, timedelta
from unittest.mock import patch

import pytest
from aiohttp import web
from click.testing import CliRunner

from plasmacloud.base import pki
from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.tls import TlsFiles
from plasmacloud.cli.cluster.pki import extend_ca, renew
from plasmacloud.cluster.certificate_renewal import check_replacement, renew_if_due, repair_at_startup
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.registration import Machine
from plasmacloud.cluster.roles import KINDS
from plasmacloud.common.http_api.http_client import client_tls
from plasmacloud.flaredb.api.data_server import serve_data
from plasmacloud.operations.health.doctor_checks import DoctorInputs, run_checks

HOSTS = ("n1.example", "127.0.0.1", "10.9.0.1")


@contextlib.contextmanager
def clock_ahead(days):
    with patch.object(pki, "datetime") as clock:
        clock.now.return_value = datetime.now(UTC) + timedelta(days=days)
        yield clock.now()


def issue(directory, *, days_ahead=0, hosts=HOSTS):
    pki.init_authority(directory)
    with clock_ahead(days_ahead):
        return pki.issue(directory, "n1", hosts)


def assert_renewed(before, key):
    after = pki.read_certificate(before.path)
    assert after.serial != before.serial
    assert after.not_before < datetime.now(UTC) < after.not_after - timedelta(days=364)
    assert (after.hosts, pki.key_digest(after.path)) == (HOSTS, key)


@pytest.mark.parametrize("days", [-3000, 300, 3000])
def test_a_renewal_under_a_wrong_clock_is_valid_at_the_right_time(tmp_path, days):
    before = issue(tmp_path)
    key = pki.key_digest(before.path)
    with clock_ahead(days) as now:
        asyncio.run(renew_if_due(None, tmp_path, "n1", now))
        renewed = before.path.read_bytes()
        asyncio.run(renew_if_due(None, tmp_path, "n1", now))
    assert before.path.read_bytes() == renewed
    assert_renewed(before, key)


@pytest.mark.parametrize("days", [-400, 300])
def test_a_machine_with_the_ca_key_repairs_an_invalid_certificate(tmp_path, days):
    before = issue(tmp_path, days_ahead=days)
    key = pki.key_digest(before.path)
    repair_at_startup(tmp_path, "n1")
    assert_renewed(before, key)


def test_a_machine_without_the_ca_key_names_the_command_that_renews_its_expired_certificate(tmp_path):
    before = pki.install(tmp_path, "n1", issue(tmp_path / "store", days_ahead=-400).path.read_bytes())
    key = pki.key_digest(before.path)
    with pytest.raises(ConfigError, match=r"plasma pki renew n1\.crt"):
        asyncio.run(renew_if_due(None, tmp_path, "n1", datetime.now(UTC)))
    assert CliRunner().invoke(renew, [str(before.path), "--dir", str(tmp_path / "store")]).exit_code == 0
    assert_renewed(before, key)


def test_certificates_end_with_a_ca_in_its_last_year_and_renew_fully_once_it_is_extended(tmp_path):
    authority = pki.init_authority(tmp_path, days=100)
    with clock_ahead(-300):
        before = pki.issue(tmp_path, "n1", HOSTS)
    key, now = pki.key_digest(before.path), datetime.now(UTC)
    asyncio.run(renew_if_due(None, tmp_path, "n1", now))
    shortened = pki.read_certificate(before.path)
    joined = pki.parse_certificate(pki.sign_request(tmp_path, pki.request_certificate(tmp_path, "n2"), HOSTS))
    assert shortened.not_after == joined.not_after == authority.not_after
    asyncio.run(renew_if_due(None, tmp_path, "n1", now))
    assert pki.read_certificate(before.path) == shortened

    def warns():
        status = Machine(name="n1", url="", run_dir=tmp_path, pki=tmp_path).status()
        findings = run_checks(DoctorInputs(now_s=now.timestamp(), machines=(status,)))
        return any("extend-ca" in finding.command for finding in findings)

    assert warns()
    (tmp_path / "n1.public.crt").write_bytes(shortened.path.read_bytes())
    status = Machine(name="n1", url="", run_dir=tmp_path, pki=tmp_path).status()
    assert status.public_until_ns == shortened.not_after.timestamp() * 10**9
    (outdated := tmp_path / "outdated.pem").write_bytes(authority.path.read_bytes())
    assert CliRunner().invoke(extend_ca, ["--dir", str(tmp_path)]).exit_code == 0
    assert not warns()
    asyncio.run(renew_if_due(None, tmp_path, "n1", now))
    assert_renewed(shortened, key)

    async def connect(trusted):
        async with asyncio.timeout(60), serving(TlsFiles.of(tmp_path, "n1")) as port:
            (await asyncio.open_connection("127.0.0.1", port, ssl=client_tls(ca=trusted)))[1].close()

    asyncio.run(connect(outdated))
    asyncio.run(connect(authority.path))


def test_a_clock_beyond_the_end_of_the_ca_changes_nothing_and_names_the_command(tmp_path):
    before = issue(tmp_path)
    with clock_ahead(4000) as now, pytest.raises(ConfigError, match="plasma pki extend-ca"):
        asyncio.run(renew_if_due(None, tmp_path, "n1", now))
    assert pki.read_certificate(before.path) == before


def test_only_machine_certificates_of_the_same_ca_are_renewed(tmp_path):
    authority = pki.init_authority(tmp_path)
    for refused in (authority, pki.issue(tmp_path, "ann", client_only=True), issue(tmp_path / "other")):
        with pytest.raises(ConfigError, match=r"not the certificate of a machine|not issued by"):
            pki.renew(tmp_path, refused.path)


def test_a_worse_certificate_from_another_machine_is_refused(tmp_path):
    current, now = issue(tmp_path), datetime.now(UTC)
    with pytest.raises(PlasmaError, match=r"lacks 10\.9\.0\.1"):
        check_replacement(current, current._replace(hosts=HOSTS[:2]), now)
    with pytest.raises(PlasmaError, match="check the clocks"):
        check_replacement(current, current._replace(not_before=now + timedelta(days=300)), now)


@contextlib.asynccontextmanager
async def serving(files):
    async def ready(_request):
        return web.Response()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        async with serve_data(listener, ready, files):
            yield listener.getsockname()[1]


def test_a_role_with_the_certificate_of_another_ca_is_ready(tmp_path):
    own, company = issue(tmp_path), issue(tmp_path / "company", hosts=["cloud.example"])
    machine = MachineConfig(name="n1", address="127.0.0.1", pki=str(tmp_path))

    async def probe(configured):
        async with serving(TlsFiles(company.path, company.path.with_suffix(".key"), tmp_path / "ca.crt")) as port:
            return await KINDS["api"].test(machine, {"listen": f"127.0.0.1:{port}", "tls-cert": str(configured.path)})()

    assert asyncio.run(probe(company)) == ""
    assert "certificate" in asyncio.run(probe(own))


@pytest.mark.parametrize("asks_for_certificates", [False, True])
def test_the_public_certificate_is_presented_only_for_other_names_than_the_machines(tmp_path, asks_for_certificates):
    company = tmp_path / "company"
    issue(tmp_path)
    issue(company, hosts=["cloud.example"])
    files = TlsFiles(tmp_path / "n1.crt", tmp_path / "n1.key", tmp_path / "ca.crt" if asks_for_certificates else None)

    async def main():
        async with asyncio.timeout(60), serving(files) as port:
            for suffix in ("key", "crt"):
                (company / f"n1.{suffix}").rename(tmp_path / f"n1.public.{suffix}")
            for name, trusted in (("cloud.example", company), ("n1.example", tmp_path), ("127.0.0.1", tmp_path)):
                context = client_tls(ca=trusted / "ca.crt", cert=files.certificate, key=files.key)
                reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context, server_hostname=name)
                writer.write(b"GET / HTTP/1.0\r\n\r\n")
                assert b" 200 " in await reader.read()
                writer.close()

    asyncio.run(main())
