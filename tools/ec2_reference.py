"""Regenerate the table of actions in docs/reference/ec2-api.md. Run: .venv/bin/python tools/ec2_reference.py"""

from pathlib import Path

import msgspec

from plasmacloud.vmc.ec2.actions import ACTIONS
from plasmacloud.vmc.ec2.listing import Listing

PAGE = Path(__file__).resolve().parents[1] / "docs/reference/ec2-api.md"
HEAD = "| action | permissions | parameters |\n|---|---|---|\n"


def table() -> str:
    """Return the table, which ends the page."""
    shared = {field.encode_name for field in msgspec.structs.fields(Listing)}
    rows = []
    for name, action in ACTIONS.items():
        permissions = [*(f"`{it}`" for it in action.needs), *(f"(`{it}`)" for it in action.may_need)]
        fields = sorted(msgspec.structs.fields(action.parameters), key=lambda field: not field.required)
        parameters = [
            f"**{it.encode_name}**" if it.required else it.encode_name for it in fields if it.encode_name not in shared
        ]
        rows.append(f"| `{name}` | {', '.join(permissions)} | {', '.join(parameters)} |\n")
    return HEAD + "".join(rows)


if __name__ == "__main__":
    PAGE.write_text(PAGE.read_text().partition(HEAD)[0] + table())
