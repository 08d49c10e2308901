"""Runs etcd in the place of a machine's store role, so that faults and restarts treat both stores alike."""

import shlex

from plasmacloud.base.address import Address
from plasmacloud.lab.engine.target import NodeSpec
from plasmacloud.lab.targets.etcd.target import Etcd
from plasmacloud.sandbox.cloud.plan import PEER_PORT, STORE_PORT, CloudPlan, MachinePlan


def etcd_wrapper(cloud: CloudPlan, machine: MachinePlan) -> tuple[str, ...]:
    """Return a role wrapper that ignores the role's own command, and executes etcd with mutual TLS."""
    plain = Etcd().argv(_node(machine), [_node(each) for each in cloud.store_machines])
    argv, tls = [word.replace("=http://", "=https://") for word in plain], machine.tls
    flags = (f"cert-file={tls.certificate}", f"key-file={tls.key}", f"trusted-ca-file={tls.authority}")
    argv += [f"--{side}{flag}" for side in ("", "peer-") for flag in (*flags, "client-cert-auth")]
    return "sh", "-c", f"exec {shlex.join(argv)}"


def _node(machine: MachinePlan) -> NodeSpec:
    client, peer = Address(machine.address, STORE_PORT), Address(machine.address, PEER_PORT)
    return NodeSpec(machine.name, client, peer, machine.directory / "store")
