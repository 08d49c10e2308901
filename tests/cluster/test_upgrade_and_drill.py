"""Upgrades and drills on a cloud of three machines, as an operator enters them."""

import sys
import sysconfig
import venv
from pathlib import Path

import pytest

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.cluster.supervisor.machine_state import read_state
from plasmacloud.cluster.supervisor.releases import Release, check_release
from plasmacloud.operations.maintenance.installation import install
from plasmacloud.sandbox.cloud.plan import roles
from support.cloud import THREE_HOSTS, Cloud, cloud_timeout

pytestmark = pytest.mark.extended


def release(path: Path, defect: str = "pass") -> str:
    """An environment with today's program; ``defect`` runs at the start of each of its processes."""
    venv.create(path, symlinks=True)
    (packages,) = path.glob("lib/python*/site-packages")
    (packages / "today.pth").write_text(
        f"import os, site, sys; site.addsitedir({sysconfig.get_path('purelib')!r}); {defect}\n"
    )
    return str(path)


@pytest.fixture
def cloud(tmp_path):
    """Return a cloud with the VM t1. The third machine only completes the store's quorum."""
    with Cloud(tmp_path, THREE_HOSTS | {"h3": roles("store")}) as cloud:
        cloud.start()
        cloud.on("h1").ok("vm", "create", "ticker", "t1")
        yield cloud


@cloud_timeout
def test_a_bad_release_is_rolled_back_and_a_good_one_survives_a_drill(cloud, tmp_path) -> None:
    """The upgraded machine leaves the fork server behind when its supervisor executes the first release."""
    here = cloud.on("h1").json("vm", "show", "t1")["host"]
    (other,) = {"h1", "h2"} - {here}

    def run_expecting(code, host, *command):
        cloud.wait_until_protected(host)
        result = cloud.on(host)(*command)
        assert result.exit_code == code, result.output + cloud.explain()
        return result.output

    def release_and_vm_host():
        return read_state(cloud.machines[here].run_dir).release, cloud.on(other).json("vm", "show", "t1")["host"]

    def supervisor_python():
        pid = read_state(cloud.machines[here].run_dir).supervisor
        return Path(f"/proc/{pid}/cmdline").read_text().partition("\0")[0]

    bad = release(tmp_path / "bad", "'chainfire' in sys.orig_argv and os._exit(1)")
    assert "t1 would move to" in run_expecting(0, here, "upgrade", "--to", bad, "--dry-run")
    assert "rolling back" in run_expecting(ExitCode.FAILED, here, "upgrade", "--to", bad, "--within", "8s")
    assert release_and_vm_host() == (Release(), here)
    assert supervisor_python() == sys.executable
    assert f"bad failed on {here}" in run_expecting(ExitCode.NOT_EXECUTED, other, "upgrade", "--to", bad)

    good = release(tmp_path / "good")
    run_expecting(0, here, "upgrade", "--to", good, "--steady", "1s")
    assert release_and_vm_host() == (Release(good), here)
    assert supervisor_python() == Release(good).python
    assert "would go back to" in run_expecting(0, here, "upgrade", "--back", "--dry-run")

    drill = ("lab", "drill", "host-death", "--within", "2m")
    assert "would show nothing" in run_expecting(ExitCode.NOT_EXECUTED, other, *drill, "--yes")
    assert "pass --yes" in run_expecting(ExitCode.USAGE, here, *drill)
    assert "PASS" in run_expecting(0, here, *drill, "--yes")
    assert release_and_vm_host()[0] == Release(good)
    assert release_and_vm_host()[1] != here
    assert "last drill: " in run_expecting(0, other, "top")


def test_a_path_without_a_release_is_refused(tmp_path) -> None:
    (tmp_path / "other-1.0-py3-none-any.whl").touch()
    for source in (tmp_path, tmp_path / "other-1.0-py3-none-any.whl"):
        with pytest.raises(ConfigError, match="neither a wheel of plasmacloud nor"):
            install(source, tmp_path / "releases")
    venv.create(tmp_path / "empty", symlinks=True)
    with pytest.raises(ConfigError, match="No module named plasmacloud"):
        check_release(install(tmp_path / "empty", tmp_path / "releases"), tmp_path / "server.toml")
