"""`plasma quota`: show and set the quotas and allowances of projects."""

from typing import TYPE_CHECKING, Any

import click

from plasmacloud.cli.common.cloud.command import CloudSettings, cloud_command
from plasmacloud.cli.common.lazy import LazyGroup, examples
from plasmacloud.cli.common.output import emit, table
from plasmacloud.cli.common.param_type import ParamType
from plasmacloud.cli.common.settings import Size
from plasmacloud.identity.api_paths import at

if TYPE_CHECKING:
    from plasmacloud.vmc.service.projects.limits import ProjectQuota

_UNLIMITED = "unlimited"
_FIELDS = {
    "memory": "memory_mib",
    "disk": "disk_bytes",
    "snapshots": "snapshot_bytes",
    "buckets": "bucket_bytes",
    "backups": "backup_bytes",
    "allow_network": "allow_networks",
    "deny_network": "deny_networks",
}
"""The options whose fields in `LimitsChange` have other names."""


class _Limit(ParamType[int | str]):
    """A count or a size, or the word ``unlimited``."""

    def __init__(self, amount: "click.ParamType[int]") -> None:
        self.name = amount.name
        self._amount = amount

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int | str:
        return _UNLIMITED if value == _UNLIMITED else int(self._amount.convert(value, param, ctx))


_COUNT, _SIZE = _Limit(click.IntRange(min=0)), _Limit(Size())


def _device_quotas(_ctx: click.Context, _param: click.Parameter, values: tuple[str, ...]) -> dict[str, int] | None:
    pairs = [value.partition("=") for value in values]
    if not all(count.isdecimal() and len(count) < 10 for _, _, count in pairs):
        raise click.BadParameter("write NAME=COUNT, such as l4=2")
    return {name: int(count) for name, _, count in pairs} or None


@click.group(cls=LazyGroup, epilog=examples("plasma quota set shop --cpus 16 --memory 64GiB", "plasma quota show"))
def quota() -> None:
    """Show and set the quotas of projects, and what they may use outside themselves."""


@quota.command(epilog=examples("plasma quota show", "plasma quota show shop"))
@click.argument("name", metavar="[PROJECT]", required=False)
@cloud_command
def show(settings: CloudSettings, name: str | None) -> None:
    """Show the usage and the limits of PROJECT, or of all projects that you may see.

    Stopped VMs count like running ones. Disks count with their full size, and images with that of their files.
    """
    from plasmacloud.vmc.service.projects.limits import ProjectQuota

    if name is None:
        _print(settings.call("GET", "/v1/quotas", list[ProjectQuota]), settings.output, many=True)
    else:
        _print([settings.call("GET", at("quotas", name), ProjectQuota)], settings.output, many=False)


@quota.command(
    "set",
    epilog=examples(
        "plasma quota set shop --vms 10 --cpus 16 --memory 64GiB --disk 1TiB",
        "plasma quota set shop --disk unlimited",
        "plasma quota set shop --allow-network bridge:br0/120 --allow-addresses 203.0.113.16/28",
    ),
)
@click.argument("name", metavar="PROJECT")
@click.option("--vms", type=_COUNT, metavar="N", help="Number of VMs.")
@click.option("--cpus", type=_COUNT, metavar="N", help="vCPUs of all VMs together.")
@click.option("--memory", type=_SIZE, help="Memory of all VMs together.")
@click.option("--disk", type=_SIZE, help="Size of all disks and images together.")
@click.option("--snapshots", type=_SIZE, help="Size of all snapshots together. In a new project, it follows --disk.")
@click.option("--buckets", type=_SIZE, help="Size of all buckets together. In a new project, it follows --disk.")
@click.option("--backups", type=_SIZE, help="Size of all requested backups. In a new project, it follows --disk.")
@click.option(
    "--host-device",
    "host_devices",
    multiple=True,
    metavar="NAME=N",
    callback=_device_quotas,
    help="Number of passed-through devices with this name; initially 0. Repeatable.",
)
@click.option("--max-priority", type=click.IntRange(0, 100), help="Highest priority of a VM; initially 0.")
@click.option(
    "--allow-network",
    multiple=True,
    metavar="NETWORK",
    help="Let VMs attach to user, bridge:NAME, bridge:NAME/VLAN or NETWORK@PROJECT. Repeatable.",
)
@click.option("--deny-network", multiple=True, metavar="NETWORK", help="Withdraw an --allow-network. Repeatable.")
@click.option(
    "--allow-addresses",
    multiple=True,
    metavar="[UPLINK:]CIDR",
    help="Let routers, floating addresses and load balancers take these uplink addresses. Repeatable.",
)
@click.option(
    "--deny-addresses", multiple=True, metavar="[UPLINK:]CIDR", help="Withdraw an --allow-addresses. Repeatable."
)
@cloud_command
def set_limits(settings: CloudSettings, name: str, **flags: Any) -> None:
    """Change the given limits of PROJECT. This needs a cluster administrator.

    The value "unlimited" removes a quota. Lower limits take nothing away: VMs keep their size and their networks, and
    only further growth and new attachments are refused.
    """
    from plasmacloud.vmc.service.projects.limits import LimitsChange, ProjectQuota

    if isinstance(flags["memory"], int):
        flags["memory"] = -(-flags["memory"] >> 20)  # rounded up, like the memory of a VM
    given = {_FIELDS.get(flag, flag): value for flag, value in flags.items() if value is not None}
    values: dict[str, Any] = {field: None if value == _UNLIMITED else value for field, value in given.items()}
    change = LimitsChange(**values)
    if change == LimitsChange():
        raise click.UsageError("nothing to change: pass a limit such as --cpus or --allow-network")
    _print([settings.call("PATCH", at("quotas", name), ProjectQuota, change)], settings.output, many=False)


def _print(quotas: "list[ProjectQuota]", output: str, *, many: bool) -> None:
    from plasmacloud.identity.records import DEFAULT_PROJECT
    from plasmacloud.vmc.model.quotas import format_amount

    def cell(each: "ProjectQuota", field: str) -> str:
        used, limit = getattr(each.usage, field), getattr(each.limits, field)
        if used is None:
            return "unknown" if limit is None else f"unknown of {format_amount(field, limit)}"
        if limit is None:
            return format_amount(field, used)
        return f"{format_amount(field, used)} of {format_amount(field, limit)}{' (over)' if used > limit else ''}"

    def allowed(each: "ProjectQuota") -> str:
        priority = [f"priority {each.limits.max_priority}"] if each.limits.max_priority else []
        own = ["all infrastructure"] if each.project == DEFAULT_PROJECT else []
        used, limits = each.usage.host_devices or {}, each.limits.host_devices
        own += [f"{it} ({used.get(it, 0)} of {limits.get(it, 0)})" for it in sorted({*used, *limits})]
        return ", ".join((*own, *each.limits.networks, *each.limits.uplink_addresses, *priority)) or "-"

    if output != "table":
        emit(quotas if many else quotas[0], output)
        return
    fields = ("vms", "cpus", "memory_mib", "disk_bytes", "snapshot_bytes", "bucket_bytes", "backup_bytes")
    rows = [[each.project, *(cell(each, field) for field in fields), allowed(each)] for each in quotas]
    table(["PROJECT", "VMS", "VCPUS", "MEMORY", "DISK", "SNAPSHOTS", "BUCKETS", "BACKUPS", "ALLOWED"], rows)
