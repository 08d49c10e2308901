"""Browser steps on the serial console of a Linux guest that has a BusyBox shell."""

import re

from playwright.sync_api import Page, expect

from support.wait import DEADLINE_S

BOOT_MS = 2000 * DEADLINE_S
ANSWER_MS = 1000 * DEADLINE_S


def expect_line(page: Page, text: str, timeout_ms: float = ANSWER_MS) -> None:
    """Wait until a whole line of the terminal matches a regular expression."""
    rows = page.locator(".serial .xterm-rows > div").filter(has_text=re.compile(rf"^{text}\s*$"))
    expect(rows.first).to_be_attached(timeout=timeout_ms)


def wait_for_shell(page: Page) -> None:
    """Wait for the guest's prompt, and give the terminal the keyboard."""
    terminal = page.locator(".serial")
    expect(terminal).to_have_attribute("data-state", "connected", timeout=BOOT_MS)
    terminal.scroll_into_view_if_needed()  # xterm.js draws only while it is visible
    expect_line(page, "/ #", BOOT_MS)
    terminal.click()


def run(page: Page, command: str) -> None:
    """Enter a command as an on-screen keyboard does, without key events. The terminal must have the focus.

    The shell asks for the cursor position at each prompt, and the terminal answers only after a key event. An answer
    could arrive in the middle of the next command.
    """
    page.locator(".serial textarea:focus").evaluate(
        "(input, data) => input.dispatchEvent(new InputEvent('input', { inputType: 'insertText', data }))",
        command + "\r",
    )


def edit_in_vi(page: Page) -> None:
    """Write a file in vi, correct it with cursor keys and commands, and check it with cat.

    vi discards Escape and the keys that follow it closely as an unknown sequence. So each Escape is pressed while the
    status line shows insert mode ("I"), and the next key only after it has changed to command mode ("-").
    """
    wait_for_shell(page)
    # Without stty, vi gives the terminal 0.1 s to report its size.
    run(page, "stty rows 24 cols 80; vi /notes; echo $(cat /notes)")
    expect_line(page, "- /notes 1/1 100%")
    page.keyboard.type("i<b>first</b>\nwrong\nthird")
    expect_line(page, r"I /notes \[Modified\] 3/3 100%")
    page.keyboard.press("Escape")
    expect_line(page, r"- /notes \[Modified\] 3/3 100%")
    page.keyboard.press("ArrowUp")
    expect_line(page, r"- /notes \[Modified\] 2/3 66%")
    page.keyboard.type("0cwsecond")
    expect_line(page, r"I /notes \[Modified\] 2/3 66%")
    page.keyboard.press("Escape")
    expect_line(page, r"- /notes \[Modified\] 2/3 66%")
    rows = page.locator(".serial .xterm-rows > div")
    for number, text in enumerate(["<b>first</b>", "second", "third", "~"]):
        expect(rows.nth(number)).to_have_text(text, timeout=ANSWER_MS)
    page.keyboard.type(":wq\n")
    expect_line(page, "<b>first</b> second third")
    expect(page.locator(".serial b")).to_have_count(0)
