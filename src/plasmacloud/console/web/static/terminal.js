// The serial console of a VM, in xterm.js.

import { Terminal } from "./vendor/xterm/lib/xterm.mjs";
import { FitAddon } from "./vendor/xterm-addon-fit/lib/addon-fit.mjs";
import { currentHost, follow, frame, socketTo } from "./vm_connection.js";

const COLUMNS = 80, ROWS = 24; // A serial line does not carry the window size, and guests assume this one.
const REPLAYED_BYTES = 65536, MESSAGE_BYTES = 4096, TYPING_MS = 10000;
const REPORT = /^\x1b(\[[?>]?[\d;]*(\$y|[Rcnt])$|[P\]].)/; // the terminal's answer to a query from the guest

export function start(display, signal) {
  const vm = display.dataset.vm, fit = new FitAddon(), keys = display.parentElement.querySelector(".keys"), hint = keys.textContent;
  const terminal = new Terminal({
    cols: COLUMNS, rows: ROWS, scrollback: 5000, fontSize: 14, minimumContrastRatio: 4.5,
    fontFamily: 'ui-monospace, "DejaVu Sans Mono", Menlo, Consolas, monospace',
    theme: { background: "#15181b", foreground: "#e7eaed" },
    linkHandler: { activate() {} }, // Guest output stays text.
  });
  terminal.loadAddon(fit);
  terminal.open(display.appendChild(document.createElement("div")));
  signal.addEventListener("abort", () => terminal.dispose());

  let socket = null, seen = null, typedAt = -Infinity; // `seen` is the host and the offset in its log that was reached
  const receive = (from) => from.addEventListener("message", ({ data }) => {
    if (from !== socket) return;
    if (typeof data === "string") seen = JSON.parse(data);
    else {
      display.toggleAttribute("data-has-output", true);
      seen.position += data.byteLength;
      terminal.write(new Uint8Array(data));
    }
  });
  const open = (more = {}) => {
    const from = seen ? { host: seen.host, from: seen.position } : { last: REPLAYED_BYTES };
    receive(socket = socketTo(vm, `console?${new URLSearchParams({ ...from, ...more, greeting: true })}`));
    return socket;
  };
  const send = (bytes) => {
    if (socket?.readyState !== WebSocket.OPEN) return;
    for (let at = 0; at < bytes.length; at += MESSAGE_BYTES) socket.send(bytes.subarray(at, at + MESSAGE_BYTES));
  };

  // The guest expects one answer to a query. Only the viewer who is typing gives it, and nobody answers replayed output.
  for (const type of ["keydown", "paste"]) display.addEventListener(type, () => { typedAt = performance.now(); }, true);
  terminal.onData((text) => {
    if (!REPORT.test(text) || performance.now() - typedAt < TYPING_MS) send(new TextEncoder().encode(text));
  });
  terminal.onBinary((text) => send(Uint8Array.from(text, (char) => char.charCodeAt(0))));
  terminal.attachCustomKeyEventHandler((event) => !(event.ctrlKey && event.code === "KeyC" && terminal.hasSelection()));

  const resize = () => {
    const large = display.parentElement.classList.contains("large");
    if (large) fit.fit();
    else terminal.resize(COLUMNS, ROWS);
    keys.textContent = large ? `${hint} To use this size in the guest, run: stty cols ${terminal.cols} rows ${terminal.rows}` : hint;
  };
  addEventListener("resize", resize, { signal });
  frame(display, () => {
    resize();
    terminal.focus();
  });
  if (!currentHost()) open({ once: 1 }); // the last output of a VM that has stopped or failed
  follow(display, signal, open);
}
