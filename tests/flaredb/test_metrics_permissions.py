"""Every route of the metrics API needs its role in the tenant of the request."""

import ssl
from types import SimpleNamespace

import pytest
from realm import Installation
from yarl import URL

from plasmacloud.base import pki
from plasmacloud.base.address import Address
from plasmacloud.base.files.machine_roster import write_roster
from plasmacloud.base.tls import TlsFiles
from plasmacloud.common.http_api.access import Access
from plasmacloud.flaredb.api import gateway
from plasmacloud.flaredb.errors import RegionUnavailable
from plasmacloud.identity.records import Role
from support.memory_store import asynchronous

ADMITTED = 503
WRITES = {"/api/v1/write", "/write", "/api/v2/write", "/query", "/v1/metrics", "/api/v1/otlp/v1/metrics"}
FOR_ADMINS = {"/api/v1/admin/tsdb/delete_series", "/api/v1/sql"}


class NoRegions:
    @property
    def map(self):
        raise RegionUnavailable("the request was admitted")


async def status(path, headers, verifier=None, *, token="", tls=None, certificate=None):
    connection = (
        {"ssl_object": SimpleNamespace(getpeercert=lambda **_: certificate), "peercert": certificate} if tls else {}
    )
    headers = {"Host": "127.0.0.1:1", "X-Scope-OrgID": "shop", **headers}
    http = SimpleNamespace(method="POST", path=path, headers=headers, rel_url=URL(path), get_extra_info=connection.get)
    backend = SimpleNamespace(router=SimpleNamespace(links=NoRegions()))
    return (
        await gateway.MetricsGateway(backend, Access(Address("127.0.0.1", 1), token, tls), verifier, bytes).handle(http)
    ).status


@pytest.mark.parametrize(
    ("role", "refused"), [(Role.VIEWER, WRITES | FOR_ADMINS), (Role.OPERATOR, FOR_ADMINS), (Role.ADMIN, ())]
)
@asynchronous
async def test_a_role_admits_exactly_its_routes_in_its_own_tenant(role, refused):
    realm = Installation()
    realm.give("ann", "shop", role)
    ann = {"Authorization": f"Bearer {realm.token()}"}
    for path in gateway._ROUTES:
        assert await status(path, ann, realm.verifier) == (403 if path in refused else ADMITTED), path
        assert await status(path, ann | {"X-Scope-OrgID": "rival"}, realm.verifier) == 403, path
        for headers in ({}, {"Authorization": "Bearer wrong"}):
            assert [await status(path, headers, realm.verifier), await status(path, headers, token="right")] == [
                401,
                401,
            ]


@asynchronous
async def test_a_server_without_authentication_refuses_web_pages():
    callers = ({}, {"Origin": "https://other.example"}, {"Host": "other.example"})
    assert [await status("/write", headers) for headers in callers] == [ADMITTED, 403, 403]


@asynchronous
async def test_in_a_closed_cluster_only_the_certificate_of_a_current_machine_needs_no_role(tmp_path):
    pki.init_authority(tmp_path)
    files = {
        name: pki.issue(tmp_path, name, ["127.0.0.1"], client_only=name == "ann").path
        for name in ("n1", "former", "ann")
    }
    write_roster(tmp_path / "n1.machines", {pki.key_digest(files["n1"]): "n1"})
    certificates = [*(ssl.PEM_cert_to_DER_cert(file.read_text()) for file in files.values()), None]
    tls, verifier = TlsFiles.of(tmp_path, "n1"), Installation().verifier
    for path, iam, expected in (
        ("/write", verifier, [ADMITTED, 401, ADMITTED, 401]),
        ("/write", None, [ADMITTED, 401, 401, 401]),
        ("/api/v1/sql", verifier, [ADMITTED, 401, 403, 401]),
        ("/metrics", verifier, [200, 401, 403, 401]),
    ):
        assert [await status(path, {}, iam, tls=tls, certificate=each) for each in certificates] == expected, path
