"""The life of one real guest, beside many recorded VMs. The CPU time includes that of its QEMU."""

from typing import Final

from bench.features.cases import Area, api, cli, shell, untimed
from bench.features.installed import FLOORS, LOG_IN, ONE_WRITE, RECORDED_VMS, RECORDS, installed_cluster

_CD: Final = r"truncate -s 1M cd.iso; printf '\1CD001\1' | dd of=cd.iso bs=2048 seek=16 conv=notrunc"

AREA: Final = Area(
    installed_cluster,
    RECORDED_VMS,
    "VMs",
    (
        LOG_IN,
        RECORDS,
        untimed(shell(_CD)),
        untimed(cli("image import cd.iso --as cd")),
        cli("vm create ticker guest --hosts n1,n2 --screen --cdrom cd"),
        cli("vm console guest --log"),
        cli("vm screen guest --screenshot screen.png"),
        cli("vm why-slow guest", exits=(0, 1)),
        api("GET /v1/vms/guest/why-slow"),
        cli("vm set guest --cpu-limit 0.5"),
        cli("vm pause guest"),
        cli("vm resume guest"),
        cli("vm migrate guest"),
        cli("vm reset guest"),
        cli("vm cdrom eject guest"),
        cli("vm cdrom insert guest cd"),
        cli("vm disk create guest 1GiB --name data"),
        cli("vm disk grow guest data +1GiB"),
        cli("vm nic add guest user"),
        cli("vm nic disconnect guest nic1"),
        cli("vm nic connect guest nic1"),
        api("POST /v1/vms/guest/snapshots", {"name": "s$i"}, beside=ONE_WRITE),
        api("DELETE /v1/vms/guest/snapshots/s$i", beside=ONE_WRITE),
        cli("vm restart guest"),
        cli("vm stop guest"),
        cli("vm nic remove guest nic1"),
        cli("vm disk detach guest data"),
        cli("vm disk attach guest data"),
        untimed(cli("vm disk detach guest data")),
        cli("vm disk delete guest data --yes"),
        cli("vm start guest"),
        cli("vm delete guest --force --purge --yes"),
        cli("task list"),
        cli("task history"),
        untimed(api("GET /v1/tasks/history", expect=r'"id": ?"(?P<task>[^"]+)"')),
        cli("task show $task", exits=(0, 1)),
        api("GET /v1/tasks"),
        api("GET /v1/tasks/history"),
    ),
    FLOORS,
)
