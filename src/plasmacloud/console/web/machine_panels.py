"""The parts of a host's page that describe its machine: addresses, roles and drives."""

from collections.abc import Iterator

from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.cluster import records
from plasmacloud.cluster.records import MachineRecord, MachineStatus
from plasmacloud.console.web import components
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.console.web.paging import natural_key
from plasmacloud.operations.health.verdict import Level
from plasmacloud.vmc.model.drives import DriveStatus
from plasmacloud.vmc.model.storage_records import DiskServer


def _machine(scene: PageContext, name: str) -> MachineRecord | None:
    return decode_or_none(scene.view.get(records.MACHINES + name), MachineRecord)


def _status(scene: PageContext, name: str) -> MachineStatus | None:
    return next((status for status in scene.snapshot.statuses if status.name == name), None)


def machine_names(scene: PageContext) -> list[str]:
    """Return the names of all machines, whether they run VMs or not."""
    joined = (key.removeprefix(records.MACHINES) for key in scene.view if key.startswith(records.MACHINES))
    storing = (server.host for server in scene.snapshot.disks.listed if server.host)
    return sorted({*scene.snapshot.inventory.hosts, *joined, *storing}, key=natural_key)


def roles_of(scene: PageContext, name: str) -> list[str]:
    machine = _machine(scene, name)
    return list(machine.roles) if machine else ["pool"]


def machine_state(scene: PageContext, name: str) -> tuple[Level, str]:
    """Return how a machine that is not a host is doing, by its own report and those of its storage servers."""
    status, drives = _status(scene, name), [drive for machine, _, drive in _drives(scene) if machine == name]
    if status is None and (_machine(scene, name) or all(drive.offline for drive in drives)):
        return Level.FAIL, "offline"
    problems = [f"{role.name} is {role.state}" for role in (status.roles if status else ()) if role.state != "ready"]
    problems += [f"{drive.path}: {drive.state}" for drive in drives if drive.problem or drive.full or drive.offline]
    return (Level.WARN, "; ".join(problems)) if problems else (Level.PASS, "online")


def machine_facts(scene: PageContext, name: str) -> Markup:
    """Render the machine's addresses, zone, release and bridges."""
    inventory, machine, status = scene.snapshot.inventory, _machine(scene, name), _status(scene, name)
    host = inventory.hosts[name].record if name in inventory.hosts else None
    facts = {
        "address": machine.address if machine else host and host.console.rpartition(":")[0],
        "second address": machine and machine.second_address,
        "storage address": machine and machine.storage_address,
        "zone": inventory.zones.get(name),
        "release": status and status.program,
        "bridges": host and ", ".join(host.bridges),
    }
    spans = [el("span", el("span", label, class_="soft"), f" {value}") for label, value in facts.items() if value]
    return el("p", spans, class_="facts")


def roles_panel(scene: PageContext, name: str) -> Markup:
    """Render the state of each role of the machine."""
    status, machine = _status(scene, name), _machine(scene, name)
    rows: list[list[Child]] = []
    if status is not None:
        rows = [[role.name, _state(role.state, role.problem, good="ready"), role.restarts] for role in status.roles]
    elif machine is not None:
        rows = [[role, "unknown: the machine does not report", "–"] for role in machine.roles]
    return components.listing("Roles", ["role", "state", "restarts"], rows)


def drives_panel(scene: PageContext, name: str) -> Markup:
    """Render the root file system and the drives of the machine's storage servers."""
    rows: list[list[Child]] = []
    if root := scene.usage.root_disks.get(name):
        rows.append(["root file system", "–", _used(*root), "–", ""])
    rows += [_drive_row(scene, server, drive) for machine, server, drive in _drives(scene) if machine == name]
    return components.listing("Drives", ["drive", "pool", "used", "state", components.ACTIONS], rows)


def all_drives_panel(scene: PageContext) -> Markup:
    """Render the drives of all storage servers, starting with those that are not in normal use."""
    known, drives = machine_names(scene), [it for it in _drives(scene) if not it[1].stands_in_for]
    drives.sort(key=lambda it: (it[2].state == "ok", natural_key(it[0])))
    rows: list[list[Child]] = [
        [components.link("hosts", machine) if machine in known else machine, *_drive_row(scene, server, drive)]
        for machine, server, drive in drives
    ]
    return components.listing("Drives", ["machine", "drive", "pool", "used", "state", components.ACTIONS], rows)


def _drives(scene: PageContext) -> Iterator[tuple[str, DiskServer, DriveStatus]]:
    """Yield each drive with its machine and its server. A server that lists no drives has its data directory."""
    disks = scene.snapshot.disks
    machines = disks.machines()
    for server in disks.listed:
        only_drive = DriveStatus(
            path="data directory",
            free_bytes=server.free_bytes,
            total_bytes=server.total_bytes,
            full=server.full,
            problem=server.problem,
            offline=server.name not in machines,
        )
        for drive in server.drives or (only_drive,):
            yield machines.get(server.name) or server.host or server.name, server, drive


def _drive_row(scene: PageContext, server: DiskServer, drive: DriveStatus) -> list[Child]:
    pool = f"{server.pool} ({drive.drive_class})" if drive.drive_class else server.pool
    if drive.offline:
        return [drive.path, pool, "–", components.status(Level.FAIL, "offline"), ""]
    state = _state(drive.state.partition(":")[0], scene.hidden.redact(drive.problem), good="ok")
    command = f"pool drive {'undrain' if drive.draining else 'drain'}"
    drain = button(scene, command, server=server.name, path=drive.path) if server.drives else None
    return [drive.path, pool, _used(drive.free_bytes, drive.total_bytes), state, actions(drain)]


def _used(free_bytes: int, total_bytes: int) -> Child:
    if not total_bytes:
        return "–"
    share = 1 - free_bytes / total_bytes
    return components.gauge(share, f"{share:.0%} of {components.size(total_bytes >> 20)}")


def _state(state: str, problem: str, *, good: str) -> Child:
    if state == good:
        return el("b", f"✓ {state}", class_="pass")
    return [el("b", f"! {state}", class_="warn"), f" {problem}"]
