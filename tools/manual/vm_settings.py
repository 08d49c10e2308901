"""The page of all VM settings, from their declarations."""

import msgspec

from plasmacloud.vmc.model.declarations import DeclaredSetting, Group
from plasmacloud.vmc.model.settings import SETTINGS
from plasmacloud.vmc.model.spec import default_text

from .tables import prose, table

_INTRODUCTION = """\
# VM settings

You configure a VM with the flags of `plasma vm create` and `plasma vm set`, in a spec file, or through the HTTP API.

"If omitted" says what happens to an existing VM whose spec file or PUT leaves the key out. `plasma vm set`, a PATCH and
the console change only what you give them.
`plasma vm apply` [resets a key only with your consent](vms.md#spec-files).

"""


def page() -> str:
    columns = ["Key", "Default", "If omitted", "A change applies", "Meaning"]
    return _INTRODUCTION + "\n".join(
        f"## {group.value}\n\n" + table(columns, (_row(it) for it in SETTINGS.values() if it.about.group is group))
        for group in Group
    )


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
