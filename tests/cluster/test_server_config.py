"""The file of `plasma server`: every mistake is named with its line, and what follows from it are command lines."""

import re
from pathlib import Path

import pytest

from plasmacloud.base.errors import ConfigError
from plasmacloud.cli.cluster.roles import read_server
from plasmacloud.cli.cluster.server import EXAMPLE
from plasmacloud.cluster.machine_config import MachineConfig
from plasmacloud.cluster.roles import KINDS


def written(tmp_path: Path, text: str) -> Path:
    (tmp_path / "server.toml").write_text(text)
    return tmp_path / "server.toml"


def test_the_example_configuration_is_complete_and_valid(tmp_path: Path) -> None:
    machine, roles = read_server(written(tmp_path, EXAMPLE.replace("#[", "[")))
    assert [role.name for role in roles] == [*KINDS]
    for field in MachineConfig.__struct_fields__:
        assert f"\n{field.replace('_', '-')} = " in EXAMPLE
    assert machine.tls is not None
    read_server(written(tmp_path, re.sub(r"^#(?=\S)", "", EXAMPLE, flags=re.MULTILINE)))


def test_all_mistakes_are_named_with_their_lines(tmp_path: Path) -> None:
    text = """nam = "n1"
address = "10.0.0.1:80"
log-size = 5
[store]
listen-client = "127.0.0.1"
boostrap = true
election-timeout = "soon"
[hosts]
[api]
iam = "yes"
"""
    with pytest.raises(ConfigError) as caught:
        read_server(written(tmp_path, text))
    lines = [line.partition("server.toml: ")[2] for line in str(caught.value).split("\n")]
    keys = ["nam", "log-size", "address", "boostrap", "election-timeout", "listen-client", "hosts", "iam"]
    assert [key in line for key, line in zip(keys, lines, strict=True)] == [True] * len(keys)
    assert lines[0] == "unknown key 'nam'; did you mean 'name'?"
    assert lines[3] == "store: unknown key 'boostrap'; did you mean 'bootstrap'?"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("name = ?", "line 1"),
        ("", "no role is configured"),
        ('[pool]\ndata-dir = ["/old", "/new"]', "toml: pool: data-dir: takes a single value"),
        ("[backup]\nto = []", "toml: backup: to: takes a single value"),
        ('[pool]\ndata-dir = {ssd = "/new"}', "data-dir: cannot be a table"),
        ("[store]\nname = 1 2", "line 2"),
        ('pki = "pki"\n[store]', "toml: pki"),
    ],
)
def test_an_invalid_configuration_file_is_refused(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read_server(written(tmp_path, text))


def test_role_tables_override_the_derived_flags(tmp_path: Path) -> None:
    text = """name = "n2"
address = "10.0.0.2"
data-dir = "/data"
pki = "/pki"
[store]
join = ["10.0.0.1:2379", "10.0.0.3:2379"]
client-auth = false
[host]
stop-timeout = "1m"
"""
    machine, (store, _, host) = read_server(written(tmp_path, text))
    assert machine.endpoints == ("10.0.0.2:2379",)
    said = " ".join(store.argv[3:])
    assert said.startswith("chainfire serve --name n2 --data-dir /data/store --listen-client 10.0.0.2:2379")
    assert said.endswith("--tls /pki --join 10.0.0.1:2379 --join 10.0.0.3:2379")
    assert "--endpoints @/data/server/endpoints --cacert /pki/ca.crt" in " ".join(host.argv)
    assert host.stops_within_s == 70.0


def test_keys_with_comma_separated_values_take_lists(tmp_path: Path) -> None:
    text = '[store]\ninitial-cluster = ["a=a:1", "b=b:1"]\n[pool]\nendpoints = ["a:2", "b:2"]\ndata-dir = ["/only"]'
    store, _, pool = read_server(written(tmp_path, text))[1]
    assert {"a=a:1,b=b:1", "a:2,b:2", "/only"} <= {*store.argv, *pool.argv}


def test_secrets_stay_out_of_command_lines(tmp_path: Path) -> None:
    text = 'name = "n1"\n[notify]\nwebhook = ["https://a.example/SECRET", "https://b.example/SECRET"]\n'
    notify = read_server(written(tmp_path, text))[1][-1]
    assert "SECRET" not in " ".join(notify.argv)
    assert notify.environment == {"PLASMA_NOTIFY_WEBHOOKS": "https://a.example/SECRET https://b.example/SECRET"}
