"""Write the complete manual: the pages of docs/, and the references generated from the code."""

import argparse
from pathlib import Path

from . import commands, configuration, ec2_actions, http_apis, metrics, scenarios, vm_settings
from .assembly import write_manual


def generated_pages() -> dict[str, str]:
    """Return the text of each generated page by its path in the manual."""
    return {
        **{f"reference/cli/{name}": text for name, text in commands.pages().items()},
        "reference/configuration-keys.md": configuration.page(),
        "reference/ec2-actions.md": ec2_actions.page(),
        "reference/http-routes.md": http_apis.page(),
        "reference/metrics.md": metrics.page(),
        "reference/scenarios.md": scenarios.page(),
        "reference/vm-settings.md": vm_settings.page(),
    }


parser = argparse.ArgumentParser(prog="python -m tools.manual", description=__doc__)
parser.add_argument("folder", type=Path, help="a folder that does not exist yet")
given = parser.parse_args()
if given.folder.exists():
    parser.error(f"{given.folder} already exists; remove it or name another folder")
write_manual(given.folder, generated_pages())
