"""`plasma version` and `plasma completion`."""

import os
import platform

import click

from plasmacloud import __version__
from plasmacloud.cli.common.lazy import examples
from plasmacloud.cli.common.output import print_result
from plasmacloud.cli.common.settings import Settings, cluster_command


@click.command(epilog=examples("plasma version", "plasma version -o json"))
@cluster_command
def version(settings: Settings) -> None:
    """Print the PlasmaCloud and Python versions, and whether compiled modules are in use."""
    from plasmacloud.base.compiled import will_compiled_be_used

    number, python = __version__, platform.python_version()
    modules = "compiled" if will_compiled_be_used(os.environ) else "python"
    text = f"plasma {number} (Python {python}, ChainFire modules: {modules})"
    print_result({"version": number, "python": python, "modules": modules}, settings.output, text)


@click.command(
    epilog=examples(
        'eval "$(plasma completion bash)"                                   # this shell',
        "plasma completion zsh > ~/.zfunc/_plasma                           # every zsh",
        "plasma completion fish > ~/.config/fish/completions/plasma.fish    # every fish",
    )
)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print a shell completion script for commands and flags."""
    from click.shell_completion import get_completion_class

    kind = get_completion_class(shell)
    assert kind is not None, shell
    click.echo(kind(ctx.find_root().command, {}, "plasma", "_PLASMA_COMPLETE").source())
