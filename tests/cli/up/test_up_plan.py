"""The plan of `plasma up`: its ports, certificates and data directory."""

import socket
from datetime import UTC, datetime
from pathlib import Path

import pytest

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.base.pki import issue, read_certificate
from plasmacloud.base.process import free_ports
from plasmacloud.local_cluster.pki import prepare
from plasmacloud.local_cluster.plan import (
    ClusterPlan,
    NodePlan,
    check_ports,
    late_hint,
    load_plan,
    new_plan,
    save_plan,
)
from plasmacloud.local_cluster.vm_plan import load_machines


def test_the_default_ports_are_those_of_etcd() -> None:
    plan = new_plan(None)
    assert plan.endpoints == ("127.0.0.1:2379", "127.0.0.1:22379", "127.0.0.1:32379")
    assert plan.initial_cluster == "n1=127.0.0.1:2380,n2=127.0.0.1:22380,n3=127.0.0.1:32380"


def test_a_port_base_gives_six_different_ports() -> None:
    nodes = new_plan(12000).nodes
    ports = [port for node in nodes for port in (node.client_port, node.peer_port)]
    assert ports == [12000, 12001, 12010, 12011, 12020, 12021]


def test_a_second_run_finds_the_plan_of_the_first(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    directory.mkdir()
    plan, existed = load_plan(directory, 12000)
    assert not existed
    save_plan(plan, directory)
    assert load_plan(directory, None) == (plan, True)
    assert load_plan(directory, 12000) == (plan, True)
    with pytest.raises(ConfigError, match="addresses cannot change") as caught:
        load_plan(directory, 13000)
    assert "--data-dir" in (caught.value.hint or "")


def test_tls_can_be_enabled_later_and_stays_enabled(tmp_path: Path) -> None:
    plan, _ = load_plan(tmp_path, 12000)
    assert not plan.tls
    save_plan(plan, tmp_path)
    plan, existed = load_plan(tmp_path, None, tls=True)
    assert existed
    assert plan.tls
    save_plan(plan, tmp_path)
    assert load_plan(tmp_path, None)[0].tls


def test_certificates_are_made_once_and_renewed_before_they_expire(tmp_path: Path) -> None:
    plan = new_plan(None, tls=True)
    files = prepare(plan, tmp_path)
    made = {path.name: path.read_bytes() for path in (tmp_path / "pki").iterdir()}
    assert {f"{node.name}.crt" for node in plan.nodes} < set(made)
    assert files.certificate == tmp_path / "pki" / "client.crt"
    prepare(plan, tmp_path)
    assert {path.name: path.read_bytes() for path in (tmp_path / "pki").iterdir()} == made
    issue(tmp_path / "pki", "n2", ["127.0.0.1"], days=10, replace=True)
    prepare(plan, tmp_path)
    assert read_certificate(tmp_path / "pki" / "n2.crt").days_left(datetime.now(UTC)) > 300
    assert (tmp_path / "pki" / "ca.crt").read_bytes() == made["ca.crt"]


def test_a_directory_with_unrelated_files_is_refused(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").touch()
    with pytest.raises(ConfigError, match="not created by `plasma up`"):
        load_plan(tmp_path, None)
    with pytest.raises(ConfigError, match="not created by `plasma up --vms`"):
        load_machines(tmp_path, None)


def test_the_root_of_a_fresh_volume_is_an_empty_directory(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    assert load_plan(tmp_path, None) == (new_plan(None), False)
    assert load_machines(tmp_path, None)[1] is False


@pytest.mark.parametrize("text", ["", "{}", '{"nodes": [{"name": 3}]}', "[]"])
def test_a_damaged_plan_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / "cluster.json").write_text(text)
    with pytest.raises(ConfigError, match=r"cannot read .*cluster\.json"):
        load_plan(tmp_path, None)


def test_a_taken_port_is_reported_with_a_hint() -> None:
    free, peer = free_ports(2)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        plan = ClusterPlan((NodePlan("n1", free, peer), NodePlan("n2", port, peer)))
        with pytest.raises(ConfigError, match=f"port {port}, which node n2 needs, is taken") as caught:
            check_ports(plan, fixed=False)
        assert "--port-base" in (caught.value.hint or "")
    check_ports(ClusterPlan((NodePlan("n1", free, peer),)), fixed=False)


def test_the_timeout_hint_mentions_low_disk_space() -> None:
    assert late_hint(Path("data"), 1 << 30) == "allow more time with --ready-timeout"
    assert late_hint(Path("data"), 24 << 20).startswith("data has only 24.0 MiB free")


def test_the_command_reports_a_taken_port_and_exits_6(plasma, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        result = plasma("up", "--data-dir", str(tmp_path / "new"), "--port-base", str(port))
    assert result.exit_code == ExitCode.CONFIG
    assert f"port {port}" in result.stderr
    assert result.stdout == ""
    assert not (tmp_path / "new" / "cluster.json").exists()
