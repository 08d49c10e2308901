// The screen of a VM, in noVNC. Keys are sent as scan codes, so the guest's own keyboard layout applies.

import RFB from "./vendor/novnc/core/rfb.js";
import { follow, frame, socketTo } from "./vm_connection.js";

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
  display.parentElement.querySelector("[data-does=reboot]").addEventListener("click", () => {
    if (confirm(`Send Ctrl+Alt+Del to ${display.dataset.vm}? Many guests reboot at once.`)) session?.sendCtrlAltDel();
  });
}
