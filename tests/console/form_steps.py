"""Browser steps on the console's forms, and the checks that every page has to pass."""

import os
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

from support.browser import click

AXE = Path(__file__).parents[2] / "build/axe-core/axe.min.js"
needs_axe = pytest.mark.skipif(not AXE.exists(), reason="axe-core is missing (run tools/bring_axe)")
SCREENSHOTS = os.environ.get("PLASMA_SCREENSHOTS")
"""A directory that gets a picture of each page that is checked, at both widths and in both colour schemes."""

_SERIOUS = """async (root) => (await axe.run(root, { resultTypes: ["violations"] })).violations
  .filter((each) => ["serious", "critical"].includes(each.impact))
  .map((each) => `${each.id}: ${each.nodes.map((node) => node.html.slice(0, 120)).slice(0, 3).join(" ")}`)"""
_RIGHT_EDGE = "(root) => root.getBoundingClientRect().left + root.scrollWidth"
_FREEZE = """() => {
  source?.close();
  delete document.body.dataset.live;
  document.body.classList.remove("silent");
  $("silence")?.setAttribute("hidden", "");
}"""


def open_form(where: Page | Locator, button: str, **fields: str | bool | Path) -> Locator:
    """Click a button, and fill in the form that it opens."""
    click(where.get_by_role("button", name=button, exact=True))
    dialog = (where if isinstance(where, Page) else where.page).get_by_role("dialog")
    for name, value in fields.items():
        control = dialog.locator("#retype" if name == "retype" else f'[name="{name}"]')
        if isinstance(value, Path):
            control.set_input_files(value)
        elif isinstance(value, bool):
            expect(control).to_be_checked(checked=not value)
            click(control)
        elif control.evaluate("control => control.tagName") == "SELECT":
            control.select_option(value)
        else:
            control.fill(value)
    return dialog


def find(page: Page, text: str) -> None:
    """Type into the search in the header, and open its first result."""
    page.locator("#search").fill(text)
    page.keyboard.press("Enter")


def submit(dialog: Locator, says: str) -> None:
    """Submit a form, and expect it to succeed with a message."""
    page = dialog.page
    click(dialog.locator("[type=submit]"))
    outcome = page.locator("#answer:not(:empty), dialog[open] .problem:not(:empty)")
    expect(outcome).to_be_visible()
    assert says in outcome.inner_text()
    expect(dialog).to_be_hidden()


def refused(dialog: Locator, says: str) -> None:
    """Submit a form, expect the API's refusal in it, and close it."""
    click(dialog.locator("[type=submit]"))
    expect(dialog.get_by_role("alert")).to_contain_text(says)
    dialog.page.keyboard.press("Escape")


def row(page: Page, part: str, name: str) -> Locator:
    """Return the row of a table by its heading."""
    return page.locator(f"#{part} tr").filter(has=page.get_by_role("rowheader", name=name, exact=True))


def freeze(page: Page) -> None:
    """Stop a page's updates, its clocks and its warning about missing updates, so that it can be measured."""
    page.evaluate(_FREEZE)


def problems_of(where: Page | Locator, name: str) -> list[str]:
    """Return what axe-core finds serious, and any horizontal overflow, on a light desktop and a dark phone.

    ``where`` is a dialog or a frozen page.
    """
    root = where.locator("html") if isinstance(where, Page) else where
    page, found = root.page, []
    page.evaluate(AXE.read_text())
    checked = [(390, "dark"), (1280, "light")]
    for width, scheme in [(1280, "dark"), (390, "light")] * bool(SCREENSHOTS) + checked:
        page.set_viewport_size({"width": width, "height": 900})
        page.emulate_media(color_scheme=scheme, reduced_motion="reduce")
        if (width, scheme) in checked:
            found += [f"{name} at {width} px, {scheme}: {each}" for each in root.evaluate(_SERIOUS)]
        if root.evaluate(_RIGHT_EDGE) > width:
            found.append(f"{name} is wider than {width} px")
        if SCREENSHOTS:
            page.screenshot(path=Path(SCREENSHOTS) / f"{name}-{width}-{scheme}.png", full_page=True)
    return found
