"""Commands neither lock a cluster's machines out of the store, nor send a password file for another user."""

from plasmacloud.cluster.records import MACHINES
from support.cli import Cli
from support.store import ChainFire


def test_machines_keep_their_access_and_users_their_passwords(tmp_path):
    for name in ("root", "n1"):
        (tmp_path / name).write_text(f"password-of-{name}")
    with ChainFire(tmp_path / "store") as store:
        connection = ("--endpoints", store.address, "--timeout", "60s")
        plasma = Cli(*connection)
        plasma.ok("kv", "put", MACHINES + "n1", "{}")
        enable = ("chainfire", "auth", "enable", "--new-password-file", str(tmp_path / "root"))
        plasma.ok("chainfire", "user", "add", "n1", "--new-password-file", str(tmp_path / "n1"))
        assert "out of the store: n1" in plasma(*enable).stderr
        plasma.ok("chainfire", "role", "add", "machines")
        plasma.ok("chainfire", "role", "grant", "machines", "readwrite", "/", "--prefix")
        plasma.ok("chainfire", "user", "grant", "n1", "machines")
        plasma.ok(*enable)

        env = {
            "PLASMA_USER": "root",
            "PLASMA_PASSWORD_FILE": str(tmp_path / "root"),
            "PLASMA_PASSWORD": "password-of-n1",
        }
        root = Cli(*connection, env=env)
        for command in (
            "user delete n1",
            "user revoke n1 machines",
            "role delete machines",
            "role revoke machines / --prefix",
        ):
            assert "out of the store: n1" in root("chainfire", *command.split()).stderr
        root.ok("--user", "n1", "kv", "put", "/a", "1")
        root.ok("kv", "put", "/a", "2", "--user", "n1")
        root.ok("chainfire", "user", "delete", "n1", "--force")
