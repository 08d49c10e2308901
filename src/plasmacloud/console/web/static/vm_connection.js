// What the terminal and the screen share: a WebSocket that follows the VM between hosts, and the frame around it.

const REVOKED = 4403, FIRST_RETRY_MS = 250, LAST_RETRY_MS = 5000, STABLE_MS = 5000;

export const currentHost = () => $("vm-host")?.dataset.host ?? "";

export function socketTo(vm, path) {
  const url = new URL(`${BASE}/v1/vms/${encodeURIComponent(vm)}/${path}`, location.href);
  url.protocol = url.protocol.replace("http", "ws");
  const socket = new WebSocket(url);
  socket.binaryType = "arraybuffer";
  return socket;
}

// Calls `open` for a new WebSocket whenever the VM runs and there is none. `data-state` tells the outcome.
export function follow(display, signal, open) {
  const status = display.parentElement.querySelector("[role=status]");
  let socket = null, host = "", timer, delay = FIRST_RETRY_MS;
  const show = (state, text) => {
    display.dataset.state = state;
    status.textContent = text;
  };
  const drop = () => {
    const old = socket;
    socket = null;
    clearTimeout(timer);
    old?.close();
  };
  const connect = () => {
    drop();
    host = currentHost();
    if (!host) return show("waiting", "The VM is not running.");
    if (display.dataset.state !== "retrying") show("connecting", `Connecting to ${host}…`);
    const own = socket = open();
    let openedAt = Infinity;
    own.addEventListener("open", () => {
      openedAt = performance.now();
      show("connected", `Connected to ${host}`);
    });
    own.addEventListener("close", (event) => {
      if (socket !== own) return;
      delay = performance.now() - openedAt > STABLE_MS ? FIRST_RETRY_MS : Math.min(2 * delay, LAST_RETRY_MS);
      const why = event.reason || (openedAt === Infinity ? display.dataset.refused : "") || `no connection to ${host}`;
      show("retrying", `Reconnecting: ${why}.`);
      if (event.code === REVOKED) renew();
      timer = setTimeout(connect, delay);
    });
  };
  document.addEventListener("part-shown", () => {
    if (currentHost() === host) return;
    delay = FIRST_RETRY_MS;
    // The guest's last output is still on its way when the page learns that the VM has stopped.
    if (!currentHost() && socket?.readyState === WebSocket.OPEN) show("connected", `Waiting for ${host}…`);
    else connect();
  }, { signal });
  signal.addEventListener("abort", drop);
  connect();
}

// Wires up the "Full window" button, and Ctrl+], which releases the keyboard because Esc and Tab belong to the guest.
export function frame(display, resized) {
  const viewer = display.parentElement, enlarge = viewer.querySelector("[data-does=enlarge]");
  enlarge.addEventListener("click", () => {
    const large = viewer.classList.toggle("large");
    enlarge.setAttribute("aria-pressed", large);
    enlarge.textContent = large ? "Leave full window" : "Full window";
    resized(large);
  });
  let leaving = false;
  display.addEventListener("keydown", (event) => {
    if (!event.ctrlKey || event.altKey || (event.key !== "]" && event.code !== "BracketRight")) return;
    event.preventDefault();
    event.stopPropagation();
    leaving = true;
  }, true);
  display.addEventListener("keyup", (event) => { // The guest has to see Ctrl go up first.
    if (!leaving || event.key !== "Control") return;
    leaving = false;
    setTimeout(() => enlarge.focus());
  }, true);
}
