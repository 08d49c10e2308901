"""The step that follows "Upgrade Debian" in docs/cluster/upgrade.md."""

from tools.package.acceptance.cluster import Cluster, expect, expect_no_restart, last_commit
from tools.package.acceptance.machines import Machine
from tools.package.acceptance.networks import expect_floating_address
from tools.package.acceptance.servers import APT

_DOWNLOADS = "/mnt/nas/trixie"
_REMOVE_OLD_PYTHON = f"{APT} purge python3.11-minimal libpython3.11-minimal >/dev/null"


def upgrade_debian(cluster: Cluster) -> None:
    """Move one machine at a time from Debian 12 to 13, under the running VMs (needs --debian-13)."""
    cluster.wait_until_protected()
    before = last_commit(cluster.first, "db1")
    for machine in cluster.machines:
        if machine.read("cat /etc/debian_version").startswith("13"):  # An earlier run has upgraded it.
            continue
        machine.run(f"plasma host drain {machine.name} --keep-disks")
        machine.run("systemctl stop plasma")
        _upgrade_packages(machine)
        if machine is cluster.first:  # The old Python may go before or after the reboot.
            machine.run(_REMOVE_OLD_PYTHON)
        machine.reboot()
        cluster.wait_until_ready()
        programs = machine.run("readlink /proc/[0-9]*/exe | grep python | sort -u")
        expect(programs.split() == ["/usr/bin/python3.13"], f"{machine.name} still runs the old Python")
        if machine is not cluster.first:
            machine.run(_REMOVE_OLD_PYTHON)
        machine.run(f"plasma host undrain {machine.name} --bring-back")
        cluster.wait_until_protected()
        machine.run("plasma vm list")
        expect_no_restart(machine, "db1", before)
        _expect_working_networks(cluster, machine)
    cluster.first.run("plasma doctor", check=False)


def _upgrade_packages(machine: Machine) -> None:
    """Run Debian's upgrade. The machine has no mirror, so copying the package lists replaces `apt-get update`."""
    machine.run(f"cp {_DOWNLOADS}/sources.list /etc/apt/; cp {_DOWNLOADS}/lists/*_* /var/lib/apt/lists/")
    upgrade = f"{APT} -o Dir::Cache::archives={_DOWNLOADS}/archives full-upgrade /mnt/nas/debian-13.deb"
    machine.run(f"{upgrade} >apt.log 2>&1 || {{ tail -n 40 apt.log; false; }}", within_s=1800)
    machine.run("grep -A 2 '^Setting up plasmacloud' apt.log; cat /etc/debian_version")


def _expect_working_networks(cluster: Cluster, machine: Machine) -> None:
    """Check that a change still reaches the switches, if the networks have been set up."""
    if "web1" not in machine.read("plasma vm list"):
        return
    machine.retry("plasma network status", "any one host may die")
    machine.run(f"plasma network create after-{machine.name} --subnet 10.20.{machine.number}.0/24")
    machine.retry("plasma network status | grep -c ' none '", str(len(cluster.machines)))  # No host lags.
    expect_floating_address(cluster)
