"""The steps that follow the guides to installation, upgrade, repair, backup and restore."""

import re

from tools.package.acceptance.cluster import (
    Cluster,
    expect,
    expect_no_restart,
    expect_restart_without_loss,
    last_commit,
    on_each,
)
from tools.package.acceptance.machines import POOL, Machine, wait_for
from tools.package.acceptance.networks import expect_floating_address

APT = "eatmydata apt-get -y -qq -o Dpkg::Use-Pty=0 --no-install-recommends"
_BACKUPS = "/mnt/nas/plasma"
_KEY = "--key-file /etc/plasma/backup.key"
_SERVICE = "systemctl show plasma -p MainPID -p ActiveState"
_ACCEPTED = "readlink /var/lib/plasma/server/release"


def install(cluster: Cluster) -> None:
    """Install the package, create the cluster, and run a VM."""
    on_each(cluster.machines, lambda machine: _install_package(machine, "old.deb"))
    first = cluster.first
    first.run("plasma version")
    first.read("test -s /usr/share/doc/plasmacloud/docs/protect/monitoring-and-runbooks.md")
    _join_others(cluster, first.run(f"plasma cluster init --address {first.address} --systemd"))
    first.run("plasma cluster members")
    expect("/lib/systemd/system/" in first.run("systemctl show plasma -p FragmentPath"), "the package's unit is unused")
    first.run("plasma image import /mnt/nas/database.img --as database")
    first.run("plasma vm create database db1 --memory 128MiB")  # The package may be older than `vm create`.
    last_commit(first, "db1")
    cluster.wait_until_protected()


def accept(cluster: Cluster) -> None:
    """Run the acceptance test beside the VM, and collect a support bundle."""
    first, before = cluster.first, last_commit(cluster.first, "db1")
    first.run("mkdir -p ~/.cache; cp -a /mnt/nas/cache/plasmacloud ~/.cache/")
    refusal = first.run("plasma lab accept --yes", check=False)
    expect("would hit other VMs" in refusal and "db1" in refusal, "the test did not refuse the machines of db1")
    # The lab's scenario cluster-acceptance tests all machines of a cluster.
    accept = f"plasma lab accept --yes --machine {cluster.host_of('db1').name} --allow-other-vms"
    first.run(f"{accept} --within 3m --out evidence", within_s=2400)
    first.run("plasma lab report evidence")
    expect(last_commit(first, "db1").number > before.number, "db1 has not survived the test")
    expect("accept-" not in first.run("plasma vm list; plasma iam project list"), "the test has left its project")
    first.run("plasma doctor --bundle bundle.tar.gz; tar -xzf bundle.tar.gz; test ! -e plasma-bundle/missing.txt")
    for machine in cluster.machines:
        first.read(f"grep -q role=store plasma-bundle/machines/{machine.name}/logs/journal.log")
    first.run("! grep -rl 'PRIVATE KEY' plasma-bundle")
    cluster.wait_until_protected()


def reboot(cluster: Cluster) -> None:
    """Reboot the machine that runs the VM, without a drain."""
    host = cluster.host_of("db1")
    before, copies = last_commit(host, "db1"), _full_copies(cluster)
    host.reboot()
    _wait_for_return(cluster, host)
    expect_no_restart(host, "db1", before)
    expect(_full_copies(cluster) == copies, "the reboot has copied a whole disk")
    expect_floating_address(cluster)


def lose_drive(cluster: Cluster) -> None:
    """Take the pool's drive from the machine that runs the VM, boot without it, and put it back."""
    host = cluster.host_of("db1")
    before, service = last_commit(host, "db1"), host.read(_SERVICE)
    # systemd stops the mount unit of a device that disappears. The unmount itself fails while files are open.
    host.run(f"systemctl stop {POOL}", check=False)
    expect(host.run(_SERVICE) == service, "the loss of a drive has stopped the service")
    host.run(f"cp /etc/fstab fstab; echo '/drives/gone {POOL} ext4 nofail' >/etc/fstab")
    host.reboot()
    host.retry("journalctl -b -u plasma | grep -m 1 'is probably not mounted'")
    wait_for("db1 to return to the machine without a drive", lambda: cluster.host_of("db1") is host)
    expect(not host.run(f"ls -A {POOL}"), "the pool has used the empty mount point")
    host.run(f"cp fstab /etc/fstab; systemctl daemon-reload; mount {POOL}")
    cluster.wait_until_protected()
    expect_no_restart(host, "db1", before)


def replace_disk(cluster: Cluster) -> None:
    """Break the drive with the VM's primary replica, and replace it."""
    before, first = last_commit(cluster.first, "db1"), cluster.first
    first.run("plasma pool list")
    details = first.run("plasma vm show db1")
    (broken,) = [machine for machine in cluster.machines if f" at {machine.address}:" in details]
    broken.break_drive("first")
    expect_no_restart(first, "db1", before)
    broken.run("plasma status", check=False)
    broken.run("plasma doctor", check=False)
    broken.run(f"plasma host drain {broken.name} --keep-disks")
    broken.run("plasma pool list")
    broken.run("systemctl stop plasma")
    broken.run(f"umount {POOL}; sed -i s/first/spare/ /etc/fstab; systemctl daemon-reload; mount {POOL}")
    broken.run(f"plasma drive replaced {POOL}")
    broken.run("systemctl start plasma")
    broken.run(f"plasma host undrain {broken.name} --bring-back")
    cluster.wait_until_protected()
    broken.retry(f"ls {POOL}/images/.stored", "database")
    broken.run("plasma image list")
    broken.run("plasma pool rebalance --within 5m")
    broken.run("plasma pool list")
    expect_no_restart(first, "db1", before)


def restore_vm(cluster: Cluster) -> None:
    """Schedule backups, delete the VM, and restore it."""
    first = cluster.first
    before = last_commit(first, "db1")
    first.run("plasma backup key /etc/plasma/backup.key")
    first.run("cp /etc/plasma/backup.key /mnt/nas/")
    for machine in cluster.machines:
        _schedule_backups(machine)
    first.retry("plasma backup destination confirm-key default --key-file /mnt/nas/backup.key")
    first.retry("plasma backup status && plasma backup status | grep '^vms/db1 .* ok'")
    first.run("plasma vm delete db1 --force")
    first.run(f"plasma backup restore-vm {_BACKUPS} db1 {_KEY} --start")
    expect_restart_without_loss(first, "db1", before)
    cluster.wait_until_protected()


def upgrade(cluster: Cluster) -> None:
    """Upgrade all machines under the running VM, with apt and with --to."""
    first, *others = cluster.machines
    before, old = last_commit(first, "db1"), first.read(_ACCEPTED)
    supervisor = first.read("systemctl show plasma -p MainPID")
    first.run(f"{APT} install /mnt/nas/new.deb")
    expect(first.read("systemctl show plasma -p MainPID") == supervisor, "apt restarted the service")
    expect(first.read(_ACCEPTED) == old, "apt changed the machine's release")
    first.run("plasma upgrade --dry-run")
    first.run("plasma upgrade")
    on_each(others, lambda machine: machine.run("plasma upgrade --to /mnt/nas/new.deb", within_s=1200))
    (new,) = {machine.read(_ACCEPTED) for machine in cluster.machines}
    expect(new != old, "the release has not changed")
    for machine in cluster.machines:
        program = machine.read("tr '\\0' ' ' </proc/$(systemctl show plasma -p MainPID --value)/cmdline")
        expect(program.startswith(f"{new.strip()}/bin/python"), f"a supervisor still runs {program}")
    first.run("plasma cluster members")
    expect_no_restart(first, "db1", before)
    cluster.wait_until_protected()
    expect_floating_address(cluster)


def replace_machine(cluster: Cluster) -> None:
    """Cut the power of the VM's machine, and replace that machine."""
    lost = cluster.host_of("db1")
    other = cluster.others(lost)[0]
    before = last_commit(other, "db1")
    lost.cut_power()
    expect_restart_without_loss(other, "db1", before)
    other.run("plasma cluster members", check=False)
    other.retry(f"plasma cluster leave {lost.name}")
    lost.replace()
    _install_package(lost, "old.deb")
    token = re.findall(r"\S{40,}", other.run("plasma cluster token"))[0]
    lost.run(f"plasma cluster join {token} --systemd")
    _schedule_backups(lost)
    cluster.wait_until_protected()
    lost.retry(f"ls {POOL}/images/.stored", "database")
    lost.run("plasma cluster members")
    lost.run("plasma doctor", check=False)


def restore_cluster(cluster: Cluster) -> None:
    """Lose all three machines, and restore the cluster from its backups."""
    first = cluster.first
    before = last_commit(first, "db1")
    for machine in cluster.machines:  # Each machine backs up its own configuration.
        machine.run(f"plasma backup run {_BACKUPS}")
    on_each(cluster.machines, Machine.cut_power)
    on_each(cluster.machines, Machine.replace)
    on_each(cluster.machines, lambda machine: _install_package(machine, "new.deb"))
    flags = f"--from-backup {_BACKUPS} --key-file /mnt/nas/backup.key"
    _join_others(
        cluster, first.run(f"plasma cluster init --address {first.address} --systemd {flags} --disks-lost"), flags
    )
    first.run(f"plasma backup restore-all {_BACKUPS} --key-file /mnt/nas/backup.key")
    first.run("plasma iam review --accept")
    first.run("plasma backup resume --yes")
    if "[network]" in first.read("cat /etc/plasma/server.toml"):
        first.run("plasma network rebuild --yes")
    expect_restart_without_loss(first, "db1", before)
    cluster.wait_until_protected()
    expect_floating_address(cluster)
    first.run("plasma doctor", check=False)


def remove(cluster: Cluster) -> None:
    """Remove and purge the package, check that the data is untouched, and install it again."""
    host = cluster.host_of("db1")
    before = last_commit(host, "db1")
    host.run(f"{APT} remove plasmacloud")
    left = host.read("grep -alE 'plasmaclou[d]|qem[u]|ovsdb-serve[r]' /proc/[0-9]*/cmdline", check=False)
    expect("/cmdline\n" not in left, f"processes are left: {left}")
    contents = f"find /etc/plasma {POOL} /var/lib/plasma/store -type f | sort | xargs cksum"
    data = host.read(contents)
    host.run(f"{APT} purge plasmacloud")
    expect(host.read(contents) == data and "/disks/db1" in data, "the purge changed data, or there was none")
    host.run(
        "test ! -e /usr/lib/plasmacloud; test ! -e /usr/bin/plasma; test ! -e /etc/systemd/system/plasma.service.d"
    )
    host.run(f"{APT} install /mnt/nas/old.deb")
    host.run("systemctl enable --now plasma")
    _wait_for_return(cluster, host)
    expect_no_restart(host, "db1", before)


def _wait_for_return(cluster: Cluster, host: Machine) -> None:
    wait_for(f"db1 to return to {host.name}", lambda: cluster.host_of("db1") is host)
    cluster.wait_until_protected()


def _full_copies(cluster: Cluster) -> list[int]:
    return [machine.read("journalctl -u plasma").count("whole disk") for machine in cluster.machines]


def _install_package(machine: Machine, package: str) -> None:
    machine.run(f"mkdir -p {POOL}; echo '/drives/first {POOL} none bind' >>/etc/fstab; systemctl daemon-reload")
    machine.run(f"mount {POOL}")
    machine.run(f"{APT} install /mnt/nas/{package}")
    machine.read("systemctl disable --now ovn-host ovn-central openvswitch-switch")


def _schedule_backups(machine: Machine) -> None:
    table = f'[backup]\\nto = "{_BACKUPS}"\\nkey-file = "/etc/plasma/backup.key"\\nevery = "6h"'
    machine.read("install -m 600 /mnt/nas/backup.key /etc/plasma/")
    machine.run(f"sed -i 's|^\\[backup\\]|{table}|' /etc/plasma/server.toml; plasma server --reload")


def _join_others(cluster: Cluster, invitation: str, flags: str = "") -> None:
    commands = re.findall(r"plasma cluster join \S+", invitation)
    for machine, command in zip(cluster.others(cluster.first), commands, strict=True):
        machine.run(f"{command} --systemd {flags}")
