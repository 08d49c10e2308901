"""Moving a stopped cluster to new addresses."""

import pytest

from plasmacloud.base import pki
from plasmacloud.base.errors import ConfigError
from plasmacloud.base.moved_hosts import combined, parse_moves
from plasmacloud.cli.cluster.roles import read_server
from plasmacloud.cluster.endpoint_list import read_endpoints, write_endpoints
from plasmacloud.cluster.supervisor.halt import Halt, Stage, read_halt, write_halt
from plasmacloud.operations.maintenance.address_move import move_machine
from plasmacloud.operations.maintenance.address_roles import ChangeUnfinished
from support.memory_store import asynchronous

MOVES = {"192.0.2.1": "127.0.7.1", "192.0.2.2": "127.0.7.2"}


@pytest.fixture
def config(tmp_path):
    pki.init_authority(tmp_path)
    pki.issue(tmp_path, "n1", ["192.0.2.1"])
    (file := tmp_path / "server.toml").write_text(
        f'name = "n1"\naddress = "192.0.2.1"\npki = "{tmp_path}"\ndata-dir = "{tmp_path}"\n'
        'endpoints = ["192.0.2.2:2379"]  # rack 4\n[store]\njoin = ["192.0.2.2:2379"]\n'
    )
    (tmp_path / "server").mkdir()
    write_endpoints(tmp_path / "server/endpoints", ["192.0.2.1:2379", "192.0.2.2:2379"])
    write_halt(tmp_path / "server", Halt(stage=Stage.STORE, machines={"n2": "https://192.0.2.2:7350"}), 7)
    return file


async def move(config, moves):
    with pytest.raises(ChangeUnfinished, match="is not running"):
        await move_machine(config, moves, read_server, print)


@pytest.mark.parametrize("first", [MOVES, MOVES | {"192.0.2.2": "127.0.7.9"}], ids=["repeated", "mistyped"])
@asynchronous
async def test_a_move_replaces_every_address_that_is_needed_without_the_store(config, first):
    await move(config, first)
    await move(config, MOVES)
    machine, roles = read_server(config)
    assert (machine.address, machine.endpoints, parse_moves(machine.moved)) == ("127.0.7.1", ("127.0.7.2:2379",), MOVES)
    assert all("192.0.2.2=127.0.7.2" in role.argv for role in roles)
    assert "# rack 4" in config.read_text()
    assert read_endpoints(machine.endpoints_file) == ["127.0.7.1:2379", "127.0.7.2:2379"]
    assert read_halt(machine.run_dir, 7) == Halt(machines={"n2": "https://127.0.7.2:7350"})
    assert "127.0.7.1" in pki.read_certificate(config.with_name("n1.crt")).hosts


@pytest.mark.parametrize(
    ("moves", "message"),
    [
        ({"127.0.7.1": "192.0.2.9"}, "no machine of the cluster has the address 127.0.7.1"),
        ({"192.0.2.1": "192.0.2.2", "192.0.2.2": "192.0.2.3"}, "both an old and a new address"),
        ({"192.0.2.1": "127.0.7.1", "192.0.2.2": "127.0.7.1"}, "the same new address"),
        ({"192.0.2.2": "127.0.7.2"}, "192.0.2.1 is no longer an address of this machine"),
        ({"192.0.2.1": "192.0.2.9"}, "is not an address of this machine"),
    ],
)
@asynchronous
async def test_a_move_that_cannot_work_changes_nothing(config, moves, message):
    before = {file: file.read_bytes() for file in config.parent.rglob("*") if file.is_file()}
    with pytest.raises(ConfigError, match=message):
        await move_machine(config, moves, read_server, print)
    assert {file: file.read_bytes() for file in config.parent.rglob("*") if file.is_file()} == before


@pytest.mark.parametrize("pairs", [["a"], ["a="], ["=b"], ["a=b=c"], ["a:1=b"], ["a=b/24"], ["a=b c"], ["a=b", "a=c"]])
def test_a_malformed_pair_is_refused(pairs):
    with pytest.raises(ConfigError):
        parse_moves(pairs)


def test_successive_moves_lead_from_every_former_address_to_the_last():
    assert combined(parse_moves(["fd00::1=b"]), {"b": "c"}) == ("fd00::1=c", "b=c")
    assert combined({"a": "b"}, {"b": "a"}) == ("b=a",)
