"""The names of the VM suites' machines, ports, faults and evidence files."""

HOSTS = ("h1", "h2", "h3")
STORAGE = "storage"
STORAGES = (STORAGE, "storage2")
CEPH = "ceph"
WITNESS = "witness"
CLIENT = "client"
"""The machine of the operator and of the guests' clients. It runs no server, and no fault hits it."""
POOL = "default"
IMAGE = "ticker"


POWER_OFF = "power-off"
POWER_OFF_ALL = "power-off-all"
FREEZE = "freeze"
CUT_OFF = "cut-off"
DRAIN = "drain"
MIGRATE = "migrate"
MIGRATE_AND_FAIL = "migrate-and-fail"
KILL_GUEST = "kill-guest"
KILL_AGENT = "kill-agent"
KILL_KEEPER = "kill-keeper"
FREEZE_KEEPER = "freeze-keeper"
ISOLATE = "isolate"
REPLUG_CABLE = "replug-cable"
REBOOT_SWITCH = "reboot-switch"
STORAGE_CUT_OFF = "storage-cut-off"
LOSE_STORE = "lose-store"
STORAGE_OFF = "storage-off"
DISK_FAULT = "disk-fault"
DISK_FULL = "disk-full"
DISK_UNMOUNTED = "disk-unmounted"
RESYNC_INTERRUPTED = "restart-storage-server"
TRIM = "trim"
LIVE_RESTORE = "live-restore"
MISTAKE = "mistake"
MANY_DISKS = "many-disks"
RESTART_CONTROL = "restart-control-plane"

RECORDS = "records.jsonl"
"""The file with every change to the VM controller's records in the store."""
SITUATIONS = "situations.jsonl"
PROCESSES = "processes.jsonl"
OTHER_TICKS = "other-ticks.jsonl"
"""The file with the ticks of unaffected VMs, kept out of the history so that they cannot hide an outage."""
OLD_COPIES = "old-copies.jsonl"
AGENTS = "agents.jsonl"
STORE_BACK = "store-back.jsonl"
INTERRUPTIONS = "interruptions.jsonl"
DISKS = "disks"
CONSOLES = "consoles"


def disk_file(trial: int, vm: str) -> str:
    """Return the evidence path for the start of a VM's disk, which holds the guest's log, saved after recovery."""
    return f"{DISKS}/trial-{trial}-{vm}.raw.gz"


def console_file(trial: int, vm: str, host: str) -> str:
    """Return the evidence path for a VM's console log on its old host, which lists the acknowledged ticks."""
    return f"{CONSOLES}/trial-{trial}-{vm}-{host}.log"


def vm_names(count: int, first: int = 1) -> tuple[str, ...]:
    """Return the names of a run's VMs."""
    return tuple(f"vm{number}" for number in range(first, first + count))
