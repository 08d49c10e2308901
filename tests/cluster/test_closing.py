"""The decisions about closed clusters: roles' flags, joining, closing, and people's certificates."""

import ssl
import time
import tomllib

import msgspec
import pytest

from plasmacloud.base import pki
from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.cli.cluster.roles import make_roles
from plasmacloud.cluster.bootstrap import bootstrap_machine
from plasmacloud.cluster.closing import add_sign_in
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.members import merge
from plasmacloud.cluster.openings import Openness, describe_openings, plan_closing
from plasmacloud.cluster.records import MachineStatus
from plasmacloud.identity.access_tokens import TokenRefused
from plasmacloud.identity.certificate_callers import user_of
from plasmacloud.identity.directory import read_directory
from plasmacloud.identity.records import User


@pytest.fixture
def machine(tmp_path):
    made = MachineConfig(name="n1", address="10.0.0.1", pki=str(tmp_path / "pki"), data_dir=str(tmp_path / "data"))
    bootstrap_machine(made, ["store"], tmp_path / "server.toml")
    return made


def status(name, **changes):
    fields = {"program": "1", "url": f"https://{name}:7350", "certificate_until_ns": 1, "key": f"key-{name}"}
    return MachineStatus(name=name, **fields | changes)


def facts(*machines, **changes):
    return Openness(closed=False, machines=tuple(merge([], list(machines))), **changes)


def test_a_role_that_is_added_later_checks_iam_too(machine, tmp_path):
    roles = {"api": {}, "console": {}, "metrics": {}}
    assert all("--iam" in role.argv for role in make_roles(machine, roles))
    (tmp_path / "pki" / "n1.machines").unlink()
    assert not any("--iam" in role.argv for role in make_roles(machine, roles))


def test_a_machine_keeps_its_key_when_its_certificate_is_reissued(machine, tmp_path):
    before = pki.key_digest(machine.tls.certificate)
    pki.issue(tmp_path / "pki", "n1", ["10.0.0.9"], replace=True)
    assert pki.key_digest(machine.tls.certificate) == before
    with pytest.raises(ConfigError, match="name of this machine"):
        pki.issue(tmp_path / "pki", "n1", client_only=True, replace=True)


def test_closing_keeps_comments_and_choices_in_the_configuration():
    text = 'name = "n1"\n[api] # ours\ntoken-file = "t"\n[metrics]\niam = false\n[console]\n# a note\n[host]'
    changed = add_sign_in(text)
    assert tomllib.loads(changed)["console"] == {"iam": True}
    assert changed.replace("iam = true\n", "") == text
    assert changed.count("iam = true") == 1
    assert add_sign_in(changed) == changed


def test_closing_records_the_machines_that_were_configured_by_hand():
    found = facts(status("n1"), status("n2"), status("n3"), keys={"n1": "key-n1", "n2": "an earlier key"})
    assert [each.key for each in plan_closing(found, "key-n1", force=False)] == ["key-n2", "key-n3"]


@pytest.mark.parametrize(
    ("found", "problem"),
    [
        (facts(), "no machine runs"),
        (facts(status("n1", key="", certificate_until_ns=0)), "no certificate: n1"),
        (facts(status("n2")), "would lose its access"),
        (facts(status("n1"), servers=frozenset({"n1", "h9"})), "locked out: h9"),
    ],
)
def test_closing_locks_out_nobody_by_accident(found, problem):
    with pytest.raises(PlasmaError, match=problem):
        plan_closing(found, "key-n1", force=False)


def test_a_console_without_sign_in_is_reported_in_a_closed_cluster_too():
    assert describe_openings([status("n1", closed=True, without_iam=("api",))]) == []
    assert len(describe_openings([status("n1", closed=True, without_iam=("console",))])) == 1


def test_a_certificate_ends_with_its_account(machine, tmp_path):
    def holder(name, **user):
        users = {name: User(name=name, epoch="e", **user)} if user else {}
        certificate = ssl.PEM_cert_to_DER_cert((tmp_path / "pki" / f"{name}.crt").read_text())
        return user_of(msgspec.structs.replace(read_directory({}), users=users), certificate)

    created_s = time.time()
    pki.issue(tmp_path / "pki", "dan", client_only=True)
    assert holder("dan", created_s=created_s) == "dan"
    for name, user, problem in [
        ("dan", {}, "does not exist"),
        ("dan", {"disabled": True}, "is disabled"),
        ("dan", {"created_s": time.time() + 2}, "issued before the account"),
        ("n1", {"created_s": 1.0}, "not a current machine"),
    ]:
        with pytest.raises(TokenRefused, match=problem):
            holder(name, **user)
