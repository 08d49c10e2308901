"""Network and disk faults on services from target files: correct ones pass, and broken ones fail."""

from pathlib import Path

import pytest

from plasmacloud.lab import examples
from plasmacloud.sandbox.network.namespaces import namespaces_problem
from support.lab import lab_timeout, run_lab

pytestmark = [pytest.mark.extended, lab_timeout]

EXAMPLES = Path(examples.__path__[0])


def run_faults(target: Path | str, out: Path, *arguments: str, status: int = 0) -> dict[str, dict]:
    """Run one trial of each scenario, and return the results by scenario."""
    run = run_lab(out, *arguments, "--target", target, "--trials", 1, "--rate", 40, status=status)
    return {each["scenario"]: each for each in run.report["results"]}


def copy_of_replicated(folder: Path, right: str, wrong: str) -> Path:
    """The example with three nodes, with one mistake."""
    text = (EXAMPLES / "replicated.py").read_text()
    assert right in text
    (folder / "replicated.py").write_text(text.replace(right, wrong))
    file = folder / "target.toml"
    file.write_text((EXAMPLES / "replicated.toml").read_text())
    return file


@pytest.mark.parametrize("scenario", ["partition", pytest.param("loss", marks=pytest.mark.release("scenarios"))])
def test_a_replicated_service_on_a_bad_network_loses_nothing(scenario: str, tmp_path: Path) -> None:
    result = run_faults(EXAMPLES / "replicated.toml", tmp_path / "out", scenario)[scenario]
    assert (result["verdict"], result["lost"]) == ("PASS", 0)


@pytest.mark.release("scenarios")
def test_a_leader_that_acknowledges_without_a_majority_is_caught_by_a_partition(tmp_path: Path) -> None:
    """Behind proxies, as where the kernel allows no namespaces."""
    right = "return 204 if self.committed > at and self.disk.term == term else 500"
    # If the lab's own barrier were lost too, the run would fail before the lost writes are counted.
    file = copy_of_replicated(tmp_path, right, right.replace(" if ", ' if "barrier" not in key or '))
    # The partition lasts four timeouts. Nothing is lost unless the others elect a leader within that time.
    file.write_text(file.read_text().replace('timeout = "600ms"', 'timeout = "2s"'))
    result = run_faults(file, tmp_path / "out", "partition", "--network", "proxies", status=1)["partition"]
    assert (result["verdict"], result["lost"] > 0) == ("FAIL", True)
    assert "proxies on loopback" in (tmp_path / "out/replicated/partition/events.jsonl").read_text()


@pytest.mark.release("scenarios")
def test_sqlite_keeps_what_it_has_acknowledged_on_a_disk_that_fails(tmp_path: Path) -> None:
    result = run_faults(EXAMPLES / "sqlite.toml", tmp_path / "out", "fsync-error", "torn-write")
    assert {name: (each["verdict"], each["lost"]) for name, each in result.items()} == {
        "fsync-error": ("PASS", 0),
        "torn-write": ("PASS", 0),
    }


def test_a_service_that_acknowledges_before_it_syncs_loses_it_with_the_power(tmp_path: Path) -> None:
    result = run_faults(EXAMPLES / "broken.toml", tmp_path / "out", "torn-write", status=1)["torn-write"]
    assert (result["verdict"], result["lost"] > 0) == ("FAIL", True)


@pytest.mark.release("scenarios")
def test_a_wan_cluster_survives_the_loss_of_one_site(tmp_path: Path) -> None:
    if problem := namespaces_problem():
        pytest.skip(problem)
    result = run_faults("chainfire", tmp_path / "out", "wan")["wan"]
    assert (result["verdict"], result["lost"]) == ("PASS", 0)
    assert "between the sites (50 +- 5 ms delay, 1% loss)" in (tmp_path / "out/chainfire/wan/events.jsonl").read_text()
