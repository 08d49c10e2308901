"""The top-level commands, under the headings and in the order of `plasma --help`."""

from typing import Final

from plasmacloud.cli.common.lazy import Lazy

COMMANDS_BY_TOPIC: Final = {
    "VMs": {
        "vm": Lazy("plasmacloud.cli.vm.commands:vm", "Create and manage virtual machines."),
        "trash": Lazy("plasmacloud.cli.vm.trash:trash", "Restore deleted VMs and disks."),
        "image": Lazy("plasmacloud.cli.storage.image:image", "Import and manage VM images."),
        "network": Lazy(
            "plasmacloud.cli.network.commands:network",
            "Manage VM networks, security groups and load balancers.",
        ),
        "pool": Lazy("plasmacloud.cli.storage.pool:pool", "Manage storage pools for VM disks."),
        "host": Lazy("plasmacloud.cli.host.commands:host", "List, drain and balance hosts."),
        "quota": Lazy("plasmacloud.cli.vm.quota:quota", "Show and set the quotas of projects."),
        "task": Lazy("plasmacloud.cli.vm.task:task", "List, watch and cancel long-running VM and host tasks."),
        "backup": Lazy("plasmacloud.cli.backup.commands:backup", "Create, verify and restore backups."),
        "site": Lazy("plasmacloud.cli.site.commands:site", "Replicate VMs to a second cluster, and fail over to it."),
    },
    "Health": {
        "status": Lazy(
            "plasmacloud.cli.status.commands:status", "Show whether the cluster can survive a host failure."
        ),
        "top": Lazy("plasmacloud.cli.status.top:top", "Watch hosts, tasks and VMs on one screen."),
        "doctor": Lazy("plasmacloud.cli.status.doctor:doctor", "Find upcoming problems and suggest fixes."),
        "console": Lazy(
            "plasmacloud.cli.status.console:console", "Serve the web console. For a VM's console, see `vm console`."
        ),
        "notify": Lazy("plasmacloud.cli.status.notify:notify", "Send alerts by webhook or email."),
    },
    "Machines": {
        "up": Lazy("plasmacloud.cli.up.commands:up", "Start a three-node cluster on this machine."),
        "cluster": Lazy(
            "plasmacloud.cli.cluster.commands:cluster", "Manage a cluster of several machines: init, join, upgrade."
        ),
        "server": Lazy("plasmacloud.cli.cluster.server:server", "Run all roles of this machine."),
        "upgrade": Lazy("plasmacloud.cli.cluster.maintenance:upgrade", "See `cluster upgrade-machine`.", hidden=True),
        "pki": Lazy("plasmacloud.cli.cluster.pki:pki", "Manage certificates for members and clients."),
        "drive": Lazy("plasmacloud.cli.storage.replacement:drive", "Accept a replaced drive."),
    },
    "Access": {
        "login": Lazy("plasmacloud.cli.iam.login:login", "Log in."),
        "logout": Lazy("plasmacloud.cli.iam.login:logout", "Log out."),
        "whoami": Lazy("plasmacloud.cli.iam.login:whoami", "Show the logged-in user."),
        "token": Lazy("plasmacloud.cli.iam.token:token", "Create and revoke API tokens."),
        "iam": Lazy("plasmacloud.cli.iam.commands:iam", "Manage users, roles and access policies."),
        "audit": Lazy("plasmacloud.cli.iam.audit:audit", "Show, verify and export the audit log."),
    },
    "Services for applications": {
        "s3": Lazy("plasmacloud.cli.s3.commands:s3", "Run S3-compatible object storage: keys, buckets, drives."),
        "flaredb": Lazy("plasmacloud.cli.flaredb.commands:flaredb", "Run a Prometheus-compatible metrics store."),
        "kv": Lazy("plasmacloud.cli.kv.commands:kv", "Read and write keys."),
        "lock": Lazy("plasmacloud.cli.kv.lock:lock", "Run a command on one machine at a time."),
        "chainfire": Lazy("plasmacloud.cli.chainfire.commands:chainfire", "Run and manage the key-value store."),
        "election": Lazy("plasmacloud.cli.ha.election:election", "Run a leader election server."),
        "ha": Lazy("plasmacloud.cli.ha.commands:ha", "Manage leader election. For VM failover, see `status`."),
    },
    "Proof of availability": {
        "lab": Lazy("plasmacloud.cli.lab.commands:lab", "Test high availability by injecting faults."),
        "sim": Lazy("plasmacloud.cli.lab.sim:sim", "Run simulated clusters and check their invariants."),
    },
    "This program": {
        "completion": Lazy("plasmacloud.cli.about:completion", "Print a shell completion script."),
        "version": Lazy("plasmacloud.cli.about:version", "Print the version."),
    },
}
RARE: Final = frozenset(
    {"console", "notify", "pki", "kv", "lock", "chainfire", "election", "ha", "sim", "completion", "version"}
)
"""The commands that only `plasma --help --all` lists."""
