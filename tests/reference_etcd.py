"""The etcd server and the etcdctl programs that tests compare ChainFire with."""

from pathlib import Path
from typing import Any

import pytest

from plasmacloud.lab.targets.etcd.program import INSTALL_HINT, find_etcd


def etcd_binary() -> Path:
    """Return the etcd server, or skip the test if there is none."""
    return find_etcd() or pytest.skip(f"no etcd on this machine: {INSTALL_HINT}")


def etcdctl_binaries() -> dict[str, Path]:
    """Return the etcdctl of the reference etcd and that of the distribution, which is often another release."""
    server = find_etcd()
    found = {"reference": server.with_name("etcdctl")} if server else {}
    if Path("/usr/bin/etcdctl") not in found.values():
        found["debian"] = Path("/usr/bin/etcdctl")
    return {name: path for name, path in found.items() if path.exists()}


def each_etcdctl() -> list[object]:
    """Return one test parameter for each etcdctl, or one that skips the test if there is none."""
    skip = pytest.mark.skip(reason="no etcdctl on this machine (Debian: etcd-client)")
    found = [pytest.param(str(path), id=name) for name, path in etcdctl_binaries().items()]
    return found or [pytest.param("", id="missing", marks=skip)]


def as_upstream(document: Any) -> Any:
    """Return an answer of etcd's JSON gateway as the upstream builds of etcd 3.5 give it.

    Debian builds etcd with version 2 of grpc-gateway, whose error documents do not repeat ``message`` as ``error``.
    ChainFire follows upstream, because clients read that field. Never apply this to ChainFire's answers.
    """
    if isinstance(document, dict) and document.keys() == {"code", "message"}:
        return {**document, "error": document["message"]}
    return document
