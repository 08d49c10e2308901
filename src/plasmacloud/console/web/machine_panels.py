"""The parts of a host's page that describe its machine: addresses, roles and drives."""

from plasmacloud.base.markup import Child, Markup, el
from plasmacloud.base.stored_json import decode_or_none
from plasmacloud.cluster import records
from plasmacloud.cluster.records import MachineRecord, MachineStatus
from plasmacloud.console.web import components
from plasmacloud.console.web.forms.catalog import actions, button
from plasmacloud.console.web.page_context import PageContext
from plasmacloud.console.web.paging import natural_key
from plasmacloud.vmc.model.drives import DriveStatus


def _machine(scene: PageContext, name: str) -> MachineRecord | None:
    return decode_or_none(scene.view.get(records.MACHINES + name), MachineRecord)


def _status(scene: PageContext, name: str) -> MachineStatus | None:
    return next((status for status in scene.snapshot.statuses if status.name == name), None)


def machine_names(scene: PageContext) -> list[str]:
    """Return the names of all machines, whether they run VMs or not."""
    joined = (key.removeprefix(records.MACHINES) for key in scene.view if key.startswith(records.MACHINES))
    storing = (server.host for server in scene.snapshot.disks.servers.values() if server.host)
    return sorted({*scene.snapshot.inventory.hosts, *joined, *storing}, key=natural_key)


def machine_facts(scene: PageContext, name: str) -> Markup:
    """Render the machine's addresses, zone, release and bridges."""
    inventory, machine, status = scene.snapshot.inventory, _machine(scene, name), _status(scene, name)
    host = inventory.hosts[name].record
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
    machines = scene.snapshot.disks.machines()
    for server in (each for each in scene.snapshot.disks.servers.values() if machines[each.name] == name):
        only_drive = DriveStatus(
            path="data directory",
            free_bytes=server.free_bytes,
            total_bytes=server.total_bytes,
            full=server.full,
            problem=server.problem,
        )
        for drive in server.drives or (only_drive,):
            pool = f"{server.pool} ({drive.drive_class})" if drive.drive_class else server.pool
            state = _state(drive.state.partition(":")[0], drive.problem, good="ok")
            command = f"pool drive {'undrain' if drive.draining else 'drain'}"
            drain = button(scene, command, server=server.name, path=drive.path) if server.drives else None
            rows.append([drive.path, pool, _used(drive.free_bytes, drive.total_bytes), state, actions(drain)])
    return components.listing("Drives", ["drive", "pool", "used", "state", components.ACTIONS], rows)


def _used(free_bytes: int, total_bytes: int) -> Child:
    if not total_bytes:
        return "–"
    share = 1 - free_bytes / total_bytes
    return components.gauge(share, f"{share:.0%} of {components.size(total_bytes >> 20)}")


def _state(state: str, problem: str, *, good: str) -> Child:
    if state == good:
        return el("b", f"✓ {state}", class_="pass")
    return [el("b", f"! {state}", class_="warn"), f" {problem}"]
