"""Writes the generated pages of docs/reference/, except those of the CLI. An argument names another folder."""

import sys
from pathlib import Path

from . import configuration, http_apis, metrics, vm_settings

folder = Path(sys.argv[1]) if len(sys.argv) > 1 else Path(__file__).parents[2] / "docs" / "reference"
pages = {"configuration-keys": configuration, "http-routes": http_apis, "metrics": metrics, "vm-settings": vm_settings}
for name, module in pages.items():
    (folder / f"{name}.md").write_text(module.page())
