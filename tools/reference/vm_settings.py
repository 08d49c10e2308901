"""The table of VM settings. The rest of its page is written by hand."""

import re
from pathlib import Path

import msgspec

from plasmacloud.vmc.model.declarations import DeclaredSetting
from plasmacloud.vmc.model.settings import SETTINGS
from plasmacloud.vmc.model.spec import default_text

from .tables import prose, table

_PAGE = Path(__file__).parents[2] / "docs" / "reference" / "vm-settings.md"
_NOTICE = "<!-- This table is generated from the code by ./dev reference. -->\n\n"


def page() -> str:
    before, _, after = _PAGE.read_text().partition(_NOTICE)
    rows = table(["Key", "Default", "If omitted", "A change applies", "Meaning"], map(_row, SETTINGS.values()))
    return before + _NOTICE + rows + re.sub(r"\A(\|.*\n)*", "", after)


def _row(setting: DeclaredSetting) -> list[str]:
    about, meaning = setting.about, prose(setting.about.help)
    if setting.choices:
        meaning += f" One of {', '.join(f'`{choice}`' for choice in setting.choices)}."
    elif None not in setting.bounds:
        meaning += " From {} to {}.".format(*map(setting.unit.to_text if setting.unit else str, setting.bounds))
    is_kept = setting.default is None or setting.name == "disk_bytes"
    return [
        f"[`{setting.key}`]({about.see})" if about.see else f"`{setting.key}`",
        "required" if setting.default is msgspec.NODEFAULT else default_text(setting),
        "must match" if about.immutable else "kept" if is_kept else "**reset**",
        "never" if about.immutable else "at the next start" if about.restart else "at once",
        meaning,
    ]
