"""Reading and changing the settings of VMs, beside many recorded ones. No guest runs."""

from typing import Final

from bench.features.cases import Area, api, cli, write
from bench.features.installed import (
    ALL_RECORDS,
    FLOORS,
    LOG_IN,
    LOGGED_IN,
    ONE_WRITE,
    RECORDED_VMS,
    RECORDS,
    installed_cluster,
)

_KEY: Final = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f ann"
_TEN: Final = "".join(f'[vm.ten{it}]\nimage = "ticker"\nrunning = false\ntags = ["ten"]\n' for it in range(10))

AREA: Final = Area(
    installed_cluster,
    RECORDED_VMS,
    "VMs",
    (
        LOG_IN,
        LOGGED_IN,
        RECORDS,
        write("ten.toml", _TEN),
        write("key.pub", _KEY),
        write("user-data", "#cloud-config\npackages: [htop]\n"),
        cli("vm list", expect="vm0199"),
        cli("vm list", login=True, expect="vm0199"),
        cli("vm show vm0000"),
        cli("vm show vm0000", login=True),
        cli("vm export", expect="vm0199"),
        cli("vm disk list vm0000"),
        cli("vm nic list vm0000"),
        cli("quota show"),
        api("GET /v1/vms", beside=ALL_RECORDS),
        api("GET /v1/vms?tag=absent", beside=ALL_RECORDS),
        api("GET /v1/vms/vm0000"),
        api("GET /v1/vms/vm0000/disks"),
        api("GET /v1/vms/vm0000/nics"),
        api("GET /v1/vms/vm0000/snapshots"),
        api("GET /v1/images"),
        api("GET /v1/trash"),
        api("GET /v1/quotas", beside=ALL_RECORDS),
        api("GET /v1/snapshot-jobs"),
        api("GET /v1/backup-jobs"),
        api("GET /v1/backup-coverage", beside=ALL_RECORDS),
        cli("backup status", exits=(0, 1)),
        cli("vm create ticker new --stopped --network user"),
        cli("vm apply ten.toml"),
        cli("vm stop --tag ten"),
        cli("vm set new --notes changed"),
        cli("vm set new --notes again", login=True),
        cli("vm key add new key.pub"),
        cli("vm key list new"),
        cli("vm key remove new ann"),
        cli("vm password set new --guest-password-file $password_file"),
        cli("vm password remove new"),
        cli("vm user-data set new --file user-data"),
        cli("vm user-data show new"),
        cli("vm rename new renamed"),
        cli("quota set default --vms 10000"),
        cli("backup exclude vms/vm0000"),
        cli("backup include vms/vm0000"),
        *(
            cli(f"{jobs} {words}")
            for jobs in ("backup job", "vm snapshot job")
            for words in (
                "create daily --at 02:30 --tag no",
                "set daily --keep 30",
                "list",
                "run daily",
                "delete daily",
            )
        ),
        api("POST /v1/vms", {"name": "api$i", "image": "ticker", "running": False}, beside=ONE_WRITE),
        api("PATCH /v1/vms/api$i", {"notes": "changed"}, beside=ONE_WRITE),
        api("POST /v1/vms/api$i/disks", {"size_bytes": 1 << 30}, beside=ONE_WRITE),
        api("POST /v1/vms/api$i/nics", {"network": "user"}, beside=ONE_WRITE),
        api("POST /v1/vms/api$i/rename?to=other$i", beside=ONE_WRITE),
        api("DELETE /v1/vms/other$i?purge=true", beside=ONE_WRITE),
        api("POST /v1/snapshot-jobs/job$i", {"at": "02:30", "tags": ["no"]}, beside=ONE_WRITE),
        api("DELETE /v1/snapshot-jobs/job$i", beside=ONE_WRITE),
    ),
    FLOORS,
)
