"""Upgrades and drills on a cloud of three machines, as an operator enters them."""

import sysconfig
import venv
from pathlib import Path

import pytest
from three_machines import NAMES

from plasmacloud.base.errors import ConfigError, ExitCode
from plasmacloud.cluster.supervisor.machine_state import read_state
from plasmacloud.cluster.supervisor.releases import Release
from plasmacloud.operations.maintenance.installation import check_release, install

pytestmark = pytest.mark.extended


def release(path: Path, defect: str = "pass") -> str:
    """An environment with today's program; ``defect`` runs at the start of each of its processes."""
    venv.create(path, symlinks=True)
    (packages,) = path.glob("lib/python*/site-packages")
    (packages / "today.pth").write_text(
        f"import os, site, sys; site.addsitedir({sysconfig.get_path('purelib')!r}); {defect}\n"
    )
    return str(path)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_bad_release_is_taken_back_a_good_one_stays_and_survives_a_drill(cloud, tmp_path) -> None:
    here = cloud.ask("h1", "vm", "show", "t1")["host"]
    other = next(name for name in NAMES if name != here)

    def ends_with(code, host, *command):
        cloud.until(lambda: cloud.ask(host, "status") is not None, "moment in which any machine may die")
        done = cloud.run(host, *command)
        print(done.stderr + done.stdout)
        assert done.returncode == code, cloud.said(host)
        return done.stderr + done.stdout

    def runs():
        return read_state(tmp_path / here / "data/server").release, cloud.ask(other, "vm", "show", "t1")["host"]

    bad = release(tmp_path / "bad", "'chainfire' in sys.orig_argv and os._exit(1)")
    assert "t1 would move to" in ends_with(0, here, "upgrade", "--to", bad, "--dry-run")
    assert "rolling back" in ends_with(ExitCode.FAILED, here, "upgrade", "--to", bad, "--within", "8s")
    assert runs() == (Release(), here)
    assert f"bad failed on {here}" in ends_with(ExitCode.NOT_EXECUTED, other, "upgrade", "--to", bad)

    good = release(tmp_path / "good")
    ends_with(0, here, "upgrade", "--to", good, "--steady", "1s")
    assert runs() == (Release(good), here)

    drill = ("lab", "drill", "host-death", "--within", "2m")
    assert "would show nothing" in ends_with(ExitCode.NOT_EXECUTED, other, *drill, "--yes")
    assert "pass --yes" in ends_with(ExitCode.USAGE, here, *drill)
    assert "PASS" in ends_with(0, here, *drill, "--yes")
    assert runs()[0] == Release(good)
    assert runs()[1] != here
    assert "last drill: " in ends_with(0, other, "top")


def test_what_is_no_release_is_refused(tmp_path) -> None:
    (tmp_path / "other-1.0-py3-none-any.whl").touch()
    for source in (tmp_path, tmp_path / "other-1.0-py3-none-any.whl"):
        with pytest.raises(ConfigError, match="neither a wheel of plasmacloud nor"):
            install(source, tmp_path / "releases")
    venv.create(tmp_path / "empty", symlinks=True)
    with pytest.raises(ConfigError, match="No module named plasmacloud"):
        check_release(install(tmp_path / "empty", tmp_path / "releases"), tmp_path / "server.toml")
