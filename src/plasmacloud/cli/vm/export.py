"""`plasma vm export`: print VMs as a file for `plasma vm apply`."""

from pathlib import Path

import click

from plasmacloud.base.files.toml_file import format_table
from plasmacloud.cli.common import completion, errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit


@click.command(epilog=examples("plasma vm export > shop.toml", "plasma vm export web1 db1 -o yaml > shop.yaml"))
@click.argument("names", metavar="[NAME]...", nargs=-1, shell_complete=completion.vms)
@click.option(
    "--cloud-init-dir",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    metavar="DIR",
    help="Include the guest's user, keys and password hash, and write each VM's cloud-init files to DIR/NAME.",
)
@project_command()
def export(settings: CloudSettings, names: tuple[str, ...], cloud_init_dir: Path | None) -> None:
    """Print the named VMs, or all VMs, as a file for `apply`: TOML, or YAML with -o yaml.

    Applying the unedited output changes nothing. Default values are omitted, and so is cloud-init data, which may
    contain secrets, unless you pass --cloud-init-dir. The hardware version is always included.
    """
    from plasmacloud.identity.api_paths import at
    from plasmacloud.identity.projects import relative_name
    from plasmacloud.vmc.model.cloud_init import write_seed
    from plasmacloud.vmc.model.records import CloudInit
    from plasmacloud.vmc.model.spec import WantedVm
    from plasmacloud.vmc.service.spec_file import describe, describe_seed
    from plasmacloud.vmc.service.vms import check_name, no_such_vm

    vms = settings.run(lambda cloud: cloud.inventory()).vms
    specs = {name: vm.spec for name, vm in vms.items() if vm.spec is not None and not vm.spec.deleted}
    names = tuple(map(settings.qualify, names))
    for name in names:
        if name not in specs:
            raise no_such_vm(name, specs)
    chosen = names or tuple(filter(settings.selects, specs))
    described = {name: describe(WantedVm.of(specs[name])) for name in chosen}
    seeded = [name for name in described if specs[name].cloud_init]
    if cloud_init_dir is not None:
        seeds = {name: settings.call("GET", at("vms", name, "cloud-init"), CloudInit) for name in seeded}
        for name, seed in seeds.items():
            write_seed(directory := cloud_init_dir / check_name(name), seed)
            described[name] |= describe_seed(seed, directory)
    elif seeded:
        errors.say(f"omitted the cloud-init data of {', '.join(seeded)}; --cloud-init-dir includes it")
    described = {relative_name(name, settings.project or "default"): fields for name, fields in described.items()}
    if settings.output != "table":
        emit({"vm": described}, settings.output)
        return
    click.echo("\n".join(format_table("vm", *each) for each in described.items()) or "[vm]\n", nl=False)
