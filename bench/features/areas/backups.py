"""Backups and restores of one VM. Both we and restic encrypt, and read a new backup again."""

from typing import Final

from bench.features.areas.disks import CP, CP_TWICE, make_disk
from bench.features.cases import Area, Reference, api, cli, prepare, shell, untimed
from bench.features.installed import FLOORS, LOG_IN, installed_cluster

_RESTIC: Final = "restic --no-cache -r restic -p backup.key"
_KEY: Final = "--key-file backup.key"


def _restic(*commands: str, then: str = "true") -> Reference:
    return Reference("restic", shell("; ".join([*(f"{_RESTIC} {each}" for each in commands), then])), "restic")


_RESTORE: Final = _restic("restore latest --target restored", then="sync restored/disk.raw")
"""restic syncs its repository by itself, but not the files that it restores."""

AREA: Final = Area(
    installed_cluster,
    25,
    "MiB",
    (
        LOG_IN,
        prepare(make_disk),
        untimed(shell(f"mkdir vault copy offsite; if command -v restic; then {_RESTIC} init; fi")),
        untimed(cli("image import disk.raw --as data --no-cloud-init")),
        untimed(cli("vm create data db --memory 64MiB")),
        cli(
            f"backup run vault {_KEY} --vms db",
            beside=_restic("backup disk.raw", "check --read-data"),
            title="backup run",
        ),
        cli(f"backup run vault --vms db {_KEY}", beside=_restic("backup disk.raw"), title="backup run, unchanged"),
        cli(
            "backup list vault --of vms/db",
            beside=_restic("snapshots"),
            expect=r"(?P<backup>vm-\d+T\w+)",
            title="backup list",
        ),
        cli(
            f"backup verify vault $backup --of vms/db {_KEY}",
            beside=_restic("check --read-data"),
            title="backup verify",
        ),
        cli(f"backup fetch vault --of vms/db --to db.qcow2 {_KEY}", beside=_RESTORE, title="backup fetch"),
        cli(f"backup restore-vm vault db --as db2 {_KEY}", beside=_RESTORE, title="backup restore-vm"),
        cli("backup prune vault --yes", beside=_restic("forget --keep-last 14 --prune"), title="backup prune"),
        cli(f"backup attach-disk vault db --to db2 --name old {_KEY}", beside=CP_TWICE),
        cli("backup copy vault copy --yes", beside=CP),
        cli("backup catalog vault"),
        cli("backup hold vault $backup --of vms/db --for 1d"),
        untimed(cli("backup hold vault $backup --of vms/db --release --force")),
        cli("backup delete vault $backup --of vms/db --yes"),
        cli(f"backup restore-store vault --name new --data-dir new-store {_KEY}"),
        cli("vm backup create db", beside=CP),
        untimed(cli("vm backup create db")),
        cli("vm backup list db", expect=r"(?P<backup>vm-\d+T\w+)"),
        api("GET /v1/vms/db/backups"),
        api("GET /v1/backup-catalog"),
        cli("vm backup restore db --as db3", beside=CP_TWICE),
        cli("vm backup hold db $backup --for 1d"),
        cli("vm backup release db $backup --force"),
        cli("vm backup delete db $backup --yes"),
        cli(f"backup destination create offsite $directory/offsite {_KEY}"),
        cli(f"backup destination confirm-key offsite {_KEY}"),
        cli("backup destination list"),
        cli("backup destination rescan offsite"),
        cli("backup destination delete offsite --yes"),
        cli("backup sealing-key export sealing.key"),
        cli("backup sealing-key import --key-file sealing.key"),
        untimed(cli("vm show db -o json", expect=r'"uuid": ?"(?P<uuid>[^"]+)"')),
        untimed(cli("vm delete db --force --purge --yes")),
        cli("backup purge $uuid --yes"),
    ),
    FLOORS,
)
