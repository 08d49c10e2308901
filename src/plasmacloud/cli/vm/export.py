"""`plasma vm export`: print VMs as a file for `plasma vm apply`."""

import click

from plasmacloud.cli.common import completion, errors
from plasmacloud.cli.common.cloud.command import CloudSettings, project_command
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import emit, json_text


@click.command(epilog=examples("plasma vm export > shop.toml", "plasma vm export web1 db1 -o yaml > shop.yaml"))
@click.argument("names", metavar="[NAME]...", nargs=-1, shell_complete=completion.vms)
@project_command()
def export(settings: CloudSettings, names: tuple[str, ...]) -> None:
    """Print the named VMs, or all VMs, as a file for `apply`: TOML, or YAML with -o yaml.

    Applying the unedited output changes nothing. Default values are omitted, and so is cloud-init data, which may
    contain secrets. The hardware version is always included.
    """
    from plasmacloud.common.authorization.projects import relative_name
    from plasmacloud.vmc.model.spec import WantedVm
    from plasmacloud.vmc.service.spec_file import describe, toml_value
    from plasmacloud.vmc.service.vms import no_such_vm

    vms = settings.run(lambda cloud: cloud.inventory()).vms
    specs = {name: vm.spec for name, vm in vms.items() if vm.spec is not None and not vm.spec.deleted}
    names = tuple(map(settings.qualify, names))
    for name in names:
        if name not in specs:
            raise no_such_vm(name, specs)
    chosen = names or tuple(filter(settings.selects, specs))
    described = {
        relative_name(name, settings.project or "default"): describe(WantedVm.of(specs[name])) for name in chosen
    }
    if seeded := [name for name in chosen if specs[name].cloud_init]:
        errors.say(f"omitted the cloud-init data of {', '.join(seeded)}")
    if settings.output != "table":
        emit({"vm": described}, settings.output)
        return
    tables = [
        f"[vm.{json_text(name) if '.' in name or '@' in name else name}]\n"
        + "\n".join(f"{key} = {toml_value(value)}" for key, value in fields.items())
        for name, fields in described.items()
    ]
    click.echo("\n\n".join(tables) or "[vm]")
