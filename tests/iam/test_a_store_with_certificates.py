"""A store whose clients need certificates takes a workload's token only with the workload's own."""

import asyncio
from base64 import b64encode
from pathlib import Path

import msgspec
from iam_server import IamServer, User

from plasmacloud.base.pki import init_authority, issue
from plasmacloud.common.http_api.http_client import client_tls, fetch, parse_url
from support.store import ChainFire
from support.wait import DEADLINE_S, wait_until

PASSWORD = "correct horse"


def test_a_bound_token_needs_the_certificate_of_its_name(tmp_path: Path) -> None:
    pki = tmp_path / "pki"
    init_authority(pki)
    issue(pki, "n1", ["127.0.0.1"])
    for name in ("root", "agent", "other"):
        issue(pki, name, client_only=True)
    store = ChainFire(tmp_path, flags=["--tls", pki, "--client-auth", "--iam"])
    as_root = ("--cacert", f"{pki}/ca.crt", "--cert", f"{pki}/root.crt", "--key", f"{pki}/root.key")
    own = ("--tls-cert", f"{pki}/n1.crt", "--tls-key", f"{pki}/n1.key", "--client-ca", f"{pki}/ca.crt")
    iam = IamServer(store, tmp_path, *as_root, *own, scheme="https")
    root, ann = User(tmp_path / "root", store), User(tmp_path / "ann", store)

    def read(token: str, certificate: str) -> int:
        """Return the status of a read with this token and certificate."""
        tls = client_tls(ca=pki / "ca.crt", cert=pki / f"{certificate}.crt", key=pki / f"{certificate}.key")
        url = parse_url(f"https://{store.endpoints[0]}/v3/kv/range")
        body = msgspec.json.encode({"key": b64encode(b"/jobs/1").decode()})
        headers = {"authorization": token} if token else {}
        return asyncio.run(fetch("POST", url, body=body, headers=headers, timeout_s=DEADLINE_S, tls=tls)).status

    try:
        store.start()
        wait_until(lambda: root.plasma("kv", "put", "/jobs/1", "begun", *as_root).exit_code == 0, "the server is ready")
        for user in ("root", "agent"):
            root.does("chainfire", "user", "add", user, "--new-password-file", "-", *as_root, input=PASSWORD)
        root.does("chainfire", "role", "add", "jobs", *as_root)
        root.does("chainfire", "role", "grant", "jobs", "read", "/jobs/", "--prefix", *as_root)
        root.does("chainfire", "user", "grant", "agent", "jobs", *as_root)
        root.does("chainfire", "user", "grant", "root", "root", *as_root)
        root.does("chainfire", "auth", "enable", *as_root)
        root.does("iam", "init", "ann", "--new-password-file", "-", *as_root, input=PASSWORD)
        iam.start()
        trusting = ("--server", iam.url, "--ca", f"{pki}/ca.crt")
        ann.does("login", "ann", *trusting, "--password-file", "-", input=PASSWORD)
        ann.does("iam", "user", "create", "agent", "--machine")
        certificate = ("--cert", f"{pki}/agent.crt", "--key", f"{pki}/agent.key")
        token = ann.does("token", "workload", *trusting, *certificate).strip()
        assert read(token, "agent") == 200
        assert read(token, "other") == 401, "the certificate has another name"
        api_token = ann.does("token", "create", "--user", "agent").strip()
        assert read(api_token, "other") == 200, "this one is bound to nothing"
    finally:
        iam.process.stop()
        store.stop()
