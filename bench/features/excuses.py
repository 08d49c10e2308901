"""The commands that no case times, each with its reason. A name also stands for the commands below it."""

from typing import Final

_REASONS: Final = {
    # Servers and commands that run until they are stopped
    "the cases measure these servers through their requests": (
        "chainfire serve, console serve, flaredb serve, host run, iam serve, pool serve, s3 serve, vm serve"
    ),
    "a server whose work is that of `backup run`, which is timed": "backup serve",
    "a server that waits for alerts, and needs a mail server or a webhook": "notify",
    "it runs until Ctrl-C, and starts the same servers as the stages do": "up",
    "it runs until Ctrl-C, and needs a guest with a TCP service": "vm forward",
    "it lasts as long as the task that it follows or undoes": "task watch, task cancel",
    # Timed elsewhere
    "`./dev bench recovery --only-files` times their appliance, which needs a Linux guest's disk": (
        "backup browse, backup fetch-files, vm backup browse, vm backup fetch-files"
    ),
    "`./dev bench growth` times the move of a volume between drives; the stage has one drive per server": (
        "pool drive drain, pool drive undrain, vm disk move"
    ),
    "it needs PostgreSQL; `./dev bench election` times the servers and their failover": "election serve, ha",
    "it lasts as long as its seeds; `./dev bench sim` times the simulator": "sim",
    "`./dev bench linearizability` times the checker": "lab check-history",
    # Not timed. The named scenarios create these situations, but do not run every one of these commands.
    "it needs a second cluster; see `./dev bench sites` and the scenario vm-site-round-trip": "site",
    "it needs a second site, as in the scenario site-loss": (
        "s3 bucket replicate, s3 bucket compare, s3 bucket promote, s3 bucket demote, s3 bucket switchover,"
        " flaredb tenant replicate, flaredb tenant compare, flaredb tenant promote, flaredb tenant switchover"
    ),
    "it needs a restored cluster, as in the scenario disaster-recovery": (
        "backup restore-all, backup resume, iam review"
    ),
    "it installs or removes a machine, as in the scenario cluster-scale": "cluster init, cluster join, cluster leave",
    "it needs two releases, as in the scenario cluster-upgrade": "cluster upgrade, cluster upgrade-machine",
    "it stops or starts every server, as in the scenario cluster-shutdown": "cluster shutdown, cluster start",
    "it needs machines with their own interfaces, as in the scenario cluster-links": "cluster set-address",
    "it changes the store's members; the scenario membership-churn makes such changes": (
        "chainfire member, cluster store add, cluster store remove"
    ),
    "it needs a store that has lost its quorum, as in the scenario quorum-recover": "chainfire recover",
    "it needs lost metadata, as in the scenario s3-metadata-loss": "s3 rebuild",
    "it needs OVN in network namespaces, as in the prismnet scenarios": (
        "network serve, network status, network trace, network rebuild, network remove-host"
    ),
    # Not timed, for other reasons
    "it applies only after a host, a drive or a replica has been lost": (
        "host confirm-dead, drive replaced, pool promote, pool end-roll-call, pool cancel-rollback, flaredb salvage"
    ),
    "it needs a host that has stopped and has no VMs": "host remove",
    "it needs a fourth server to take the data of one of the three": "s3 remove, flaredb drain",
    "it needs a Ceph cluster": "pool add, pool remove",
    "it needs an OpenID provider": "iam provider set, iam provider delete, iam user link",
    "it needs a web server, whose speed decides; the rest is `image import`": "image download",
    "it applies only to a destination in S3, and the stage's are directories": "backup destination set",
    "it needs the installed role for objects, which the stage lacks": "backup confirm-master-key",
    "it applies only to a cluster that an old release has left open": "cluster close",
    "it works once for a cluster, and the stage runs it before the first case": "iam init",
    "it needs an enrolment with a code from an authenticator app": "iam totp confirm, iam totp disable, iam totp reset",
    "it runs scenarios, which last as long as their faults": (
        "lab run, lab check, lab replay, lab shrink, lab accept, lab drill"
    ),
    "it needs the evidence of a lab run": "lab report, lab docs",
}
EXCUSES: Final = {name: reason for reason, names in _REASONS.items() for name in names.split(", ")}
