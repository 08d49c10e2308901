"""Browser steps on the serial console of a Linux guest that has a BusyBox shell."""

import re

from playwright.sync_api import Page, expect

from support.wait import DEADLINE_S

BOOT_MS = 2000 * DEADLINE_S
ANSWER_MS = 1000 * DEADLINE_S
_ECHOED_REPORT = r"(\^\[\[\d+;\d+R)?"
"""The shell asks for the cursor position at each prompt. The guest echoes an answer that comes after the command."""


def expect_line(page: Page, text: str, timeout_ms: float = ANSWER_MS) -> None:
    """Wait until a whole line of the terminal matches a regular expression."""
    rows = page.locator(".serial .xterm-rows > div").filter(has_text=re.compile(rf"^{_ECHOED_REPORT}{text}\s*$"))
    expect(rows.first).to_be_attached(timeout=timeout_ms)


def wait_for_shell(page: Page) -> None:
    """Wait for the guest's prompt, and give the terminal the keyboard."""
    terminal = page.locator(".serial")
    expect(terminal).to_have_attribute("data-state", "connected", timeout=BOOT_MS)
    terminal.scroll_into_view_if_needed()  # xterm.js draws only while it is visible
    expect_line(page, r".*#", BOOT_MS)
    terminal.click()


def run(page: Page, command: str) -> None:
    """Type a command into the terminal, which must have the keyboard."""
    page.keyboard.insert_text(command)
    page.keyboard.press("Enter")


def edit_in_vi(page: Page) -> None:
    """Write a file in vi, correct it with cursor keys and commands, and check it with cat."""
    wait_for_shell(page)
    run(page, "stty rows 24 cols 80; vi /notes")  # Otherwise vi gives the terminal 0.1 s to report its size.
    expect_line(page, "~")
    page.keyboard.type("i<b>first</b>\nwrong\nthird")
    expect_line(page, r"I /notes \[Modified\] 3/3 100%")
    page.keyboard.press("Escape")
    expect_line(page, r"- /notes \[Modified\] 3/3 100%")
    page.keyboard.press("ArrowUp")
    expect_line(page, r"- /notes \[Modified\] 2/3 66%")
    page.keyboard.type("0cwsecond")
    page.keyboard.press("Escape")
    rows = page.locator(".serial .xterm-rows > div")
    expect(rows.last).to_have_text(re.compile(r"^- /notes"), timeout=ANSWER_MS)
    for number, text in enumerate(["<b>first</b>", "second", "third", "~"]):
        expect(rows.nth(number)).to_have_text(text, timeout=ANSWER_MS)
    page.keyboard.type(":wq\n")
    expect_line(page, r".*#")
    run(page, "echo $(cat /notes)")
    expect_line(page, "<b>first</b> second third")
    expect(page.locator(".serial b")).to_have_count(0)
