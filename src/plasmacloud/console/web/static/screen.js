// The screen of a VM, in noVNC. Keys are sent as scan codes, so the guest's own keyboard layout applies.

import RFB from "./vendor/novnc/core/rfb.js";
import { follow, frame, socketTo } from "./vm_connection.js";

const SHIFT = 0xffe1, SHIFTED = /[A-Z~!@#$%^&*()_+{}|:"<>?]/, KEYSYMS = { "\n": 0xff0d, "\t": 0xff09 };
const MAX_PASTED = 4096, KEY_MS = 30; // An emulated keyboard has a small buffer.

// A guest has no clipboard without an agent, so the text is typed. QEMU maps the characters to the keys of the US layout.
async function type(session, text, isCancelled) {
  for (const char of text) {
    if (isCancelled()) return;
    if (SHIFTED.test(char)) session.sendKey(SHIFT, "ShiftLeft", true);
    session.sendKey(KEYSYMS[char] ?? char.charCodeAt(0), null);
    if (SHIFTED.test(char)) session.sendKey(SHIFT, "ShiftLeft", false);
    await new Promise((done) => setTimeout(done, KEY_MS));
  }
}

export function start(display, signal) {
  let session = null;
  display.dataset.refused = "the host does not answer, or the VM has not been restarted since its screen was enabled";
  follow(display, signal, () => {
    const socket = socketTo(display.dataset.vm, "screen");
    session = new RFB(display, socket, { shared: true });
    session.scaleViewport = true;
    session.background = "transparent";
    const canvas = display.lastElementChild.querySelector("canvas");
    canvas.tabIndex = 0;
    canvas.setAttribute("role", "application");
    canvas.setAttribute("aria-label", display.getAttribute("aria-label"));
    return socket;
  });
  frame(display, () => session?.focus());
  const field = display.parentElement.querySelector("[data-does=paste]");
  field.addEventListener("beforeinput", (event) => event.preventDefault());
  field.addEventListener("paste", async (event) => {
    event.preventDefault();
    const text = event.clipboardData.getData("text").replace(/\r\n?/g, "\n"), own = session;
    const isCancelled = () => signal.aborted || session !== own || display.dataset.state !== "connected";
    if (text.length > MAX_PASTED || /[^\n\t -~]/.test(text)) return say(`Nothing was typed. Paste at most ${MAX_PASTED} ASCII characters.`, true);
    field.disabled = true;
    await type(own, text, isCancelled);
    field.disabled = false;
    if (isCancelled()) say("The screen is not connected, so the text was not typed completely.", true);
    else own.focus();
  });
  display.parentElement.querySelector("[data-does=reboot]").addEventListener("click", () => {
    if (confirm(`Send Ctrl+Alt+Del to ${display.dataset.vm}? Many guests reboot at once.`)) session?.sendCtrlAltDel();
  });
}
