"""Browser steps on the console's forms, and the checks that every page has to pass."""

import os
from pathlib import Path

from playwright.sync_api import Locator, Page, expect

AXE = Path(__file__).parents[2] / "build/axe-core/axe.min.js"
SCREENSHOTS = os.environ.get("PLASMA_SCREENSHOTS")
"""A directory that gets a picture of each page that is checked, at both widths and in both colour schemes."""

_SERIOUS = """async () => (await axe.run({ resultTypes: ["violations"] })).violations
  .filter((each) => ["serious", "critical"].includes(each.impact))
  .map((each) => `${each.id}: ${each.nodes.map((node) => node.html.slice(0, 120)).slice(0, 3).join(" ")}`)"""


def open_form(where: Page | Locator, button: str, **fields: str | bool | Path) -> Locator:
    """Click a button, and fill in the form that it opens."""
    where.get_by_role("button", name=button, exact=True).click()
    dialog = (where if isinstance(where, Page) else where.page).get_by_role("dialog")
    for name, value in fields.items():
        control = dialog.locator("#retype" if name == "retype" else f'[name="{name}"]')
        if isinstance(value, Path):
            control.set_input_files(value)
        elif isinstance(value, bool):
            control.set_checked(value)
        elif control.evaluate("control => control.tagName") == "SELECT":
            control.select_option(value)
        else:
            control.fill(value)
    return dialog


def submit(dialog: Locator, says: str) -> None:
    """Submit a form, and expect it to succeed with a message."""
    page = dialog.page
    dialog.locator("[type=submit]").click()
    outcome = page.locator("#answer:not(:empty), dialog[open] .problem:not(:empty)")
    expect(outcome).to_be_visible()
    assert says in outcome.inner_text()
    expect(dialog).to_be_hidden()


def refused(dialog: Locator, says: str) -> None:
    """Submit a form, expect the API's refusal in it, and close it."""
    dialog.locator("[type=submit]").click()
    expect(dialog.get_by_role("alert")).to_contain_text(says)
    dialog.page.keyboard.press("Escape")


def row(page: Page, part: str, name: str) -> Locator:
    """Return the row of a table by its heading."""
    return page.locator(f"#{part} tr").filter(has=page.get_by_role("rowheader", name=name, exact=True))


def problems_of(page: Page, name: str) -> list[str]:
    """Return what axe-core finds serious, and any horizontal overflow, on a light desktop and a dark phone."""
    found = []
    page.evaluate(AXE.read_text())
    checked = [(390, "dark"), (1440, "light")]
    for width, scheme in [(1440, "dark"), (390, "light")] * bool(SCREENSHOTS) + checked:
        page.set_viewport_size({"width": width, "height": 900})
        page.emulate_media(color_scheme=scheme, reduced_motion="reduce")
        if (width, scheme) in checked:
            found += [f"{name} at {width} px, {scheme}: {each}" for each in page.evaluate(_SERIOUS)]
        if page.evaluate("document.documentElement.scrollWidth") > width:
            found.append(f"{name} is wider than {width} px")
        if SCREENSHOTS:
            page.screenshot(path=Path(SCREENSHOTS) / f"{name}-{width}-{scheme}.png", full_page=True)
    return found
