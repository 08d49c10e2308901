"""`./dev` fetches missing programs without root. The tool is real, and the package manager is a mock."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from tools.bring.__main__ import main

from plasmacloud.base import programs as search

APT_WITHOUT_LISTS = """
echo "$1" >>"$CALLS"
case "$*" in
  indextargets*) printf '%s main\\n' 'file:/security/ bookworm-security' 'file:/mirror/ bookworm' ;;
  update*) cat .tools/work/trixie/sources.list >>"$CALLS" || true ;;
  install*State::Lists*) printf 'Inst %s (1.0)\\n' libnft netbase nftables ;;
  download*State::Lists*) while [ "$1" != -qq ]; do shift; done; shift; for name; do : >"${name%/*}.deb"; done ;;
  *) echo 'E: Unable to locate package' >&2; exit 100 ;;
esac
"""


def write_program(path, script):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


@pytest.fixture
def bring(tmp_path, monkeypatch):
    """Return the tool's main function, in an empty checkout on a machine without the programs."""
    write_program(tmp_path / "bin/apt-get", APT_WITHOUT_LISTS)
    write_program(tmp_path / "bin/dpkg-deb", f'cp -r "{tmp_path}/packages/$(basename "$2" .deb)/." "$3"')
    write_program(tmp_path / "packages/nftables/usr/sbin/nft", 'IFS=:; find $LD_LIBRARY_PATH -name "$1" -printf %f')
    for file in ("libnft/lib/any-linux-gnu/libnft.so", "etcd-server/usr/bin/etcd", "etcd-client/usr/bin/etcdctl"):
        write_program(tmp_path / "packages" / file, "")
    (tmp_path / "a checkout").mkdir()
    monkeypatch.chdir(tmp_path / "a checkout")
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    monkeypatch.setenv("CALLS", str(tmp_path / "calls"))
    monkeypatch.delenv("PLASMA_ETCD", raising=False)
    monkeypatch.setattr(search, "search_path", lambda: ".tools/bin")
    monkeypatch.setattr("plasmacloud.lab.targets.etcd.program.has_current_etcd", lambda: False)
    return lambda *arguments: main(arguments)


def test_a_program_is_unpacked_once_and_finds_its_libraries(bring, capsys):
    assert (bring("nft"), bring("nft")) == (0, 0)
    assert capsys.readouterr().err == "fetching nftables\n"
    launcher = Path(".tools/bin/nft").absolute()
    assert subprocess.run([launcher, "libnft.so"], cwd="/", capture_output=True, timeout=60).stdout == b"libnft.so"
    assert not Path(".tools/work").exists()


def test_etcd_comes_from_a_newer_release_on_the_configured_mirror(bring, tmp_path):
    assert bring("etcd") == 0
    assert sorted(os.listdir(".etcd/bin")) == ["etcd", "etcdctl"]
    assert " file:/mirror/ trixie main\n" in (tmp_path / "calls").read_text()


def test_a_failure_is_explained_and_only_a_required_program_is_tried_again_at_once(bring, tmp_path, capsys):
    write_program(tmp_path / "bin/apt-get", "echo 'no network'; exit 1")
    assert bring("nft") == 1
    assert "install the package nftables" in capsys.readouterr().err
    assert "no network" in Path(".tools/nft.log").read_text()
    write_program(tmp_path / "bin/apt-get", APT_WITHOUT_LISTS)
    assert bring("--optional", "nft") == 0
    assert "delete .tools/nft.log" in capsys.readouterr().err
    assert not (tmp_path / "calls").exists()
    assert bring("nft") == 0


def test_a_machine_without_apt_is_told_what_to_install(bring, monkeypatch, capsys):
    monkeypatch.setenv("PATH", "/nonexistent")
    assert bring("--optional", "ip") == 0
    assert "install the package iproute2" in capsys.readouterr().err


def test_unpacked_programs_are_searched_after_those_of_the_system(tmp_path, monkeypatch):
    (tmp_path / ".tools/bin").mkdir(parents=True)
    monkeypatch.setattr(sys, "prefix", str(tmp_path / ".venv"))
    assert search.search_path().endswith(f":/usr/sbin:/sbin:{tmp_path}/.tools/bin")
