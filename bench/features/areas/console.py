"""The console's pages and forms, beside many recorded VMs. The query ``?n=$i`` keeps a page out of the cache."""

from typing import Final

from bench.features.cases import Area, console
from bench.features.installed import ALL_RECORDS, FLOORS, LOG_IN, ONE_WRITE, RECORDED_VMS, RECORDS, installed_cluster

_OF_ALL_VMS: Final = ("", "vms", "hosts", "storage", "backups", "projects", "networks")
_OTHERS: Final = ("images", "site", "identity", "tokens", "objects", "series", "store", "activity", "incidents")
_OF_ONE: Final = ("hosts/r00", "vms/vm0000", "vms/vm0000/hardware", "vms/vm0000/snapshots", "vms/vm0000/history")

AREA: Final = Area(
    installed_cluster,
    RECORDED_VMS,
    "VMs",
    (
        LOG_IN,
        RECORDS,
        *(console(f"GET /{page}?n=$i", beside=ALL_RECORDS) for page in _OF_ALL_VMS),
        *(console(f"GET /{page}?n=$i") for page in (*_OTHERS, *_OF_ONE)),
        console("GET /audit-entries"),
        console("POST /forms/search", {"text": "vm00$i"}, beside=ALL_RECORDS, expect="vm00"),
        console("POST /forms/dialog", {"command": "vm create"}),
        console("POST /forms/plan", {"command": "vm create", "values": {"image": "ticker", "name": "new$i"}}),
        console("PATCH /v1/vms/vm0000", {"notes": "note $i"}, beside=ONE_WRITE),
    ),
    FLOORS,
)
