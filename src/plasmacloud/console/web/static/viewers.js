// The serial console and the screen of a VM.

const SERIAL_CHARS = 65536, answer = $("answer");

// -- serial console: handles only newline, carriage return and backspace; use `plasma vm console` for a full terminal

function write(log, text) {
  const stays = log.scrollTop + log.clientHeight >= log.scrollHeight - 4;
  let all = log.textContent, line = all.slice(all.lastIndexOf("\n") + 1), at = log.column ?? line.length;
  all = all.slice(0, all.length - line.length);
  for (const char of text) {
    if (char === "\n") { all += `${line}\n`; line = ""; at = 0; }
    else if (char === "\r") at = 0;
    else if (char === "\b") at = Math.max(0, at - 1);
    else { line = line.slice(0, at) + char + line.slice(at + 1); at += 1; }
  }
  log.column = at;
  log.textContent = (all + line).slice(-SERIAL_CHARS);
  if (stays) log.scrollTop = log.scrollHeight;
}

const KEYS = { Enter: "\r", Backspace: "\x7f", Tab: "\t", ArrowUp: "\x1b[A", ArrowDown: "\x1b[B", ArrowRight: "\x1b[C", ArrowLeft: "\x1b[D" };

function connect(log) {
  const path = `/vms/${encodeURIComponent(log.dataset.vm)}/serial`;
  let leaving = false, typed = "", sending = false;
  const listen = () => {
    log.source?.close();
    if (document.hidden || !log.isConnected) return;
    const source = log.source = new EventSource(path);
    source.addEventListener("begin", () => { log.textContent = ""; log.column = 0; });
    source.addEventListener("text", (event) => write(log, JSON.parse(event.data)));
    source.onerror = () => {
      if (source.readyState === EventSource.CLOSED) log.textContent = "Cannot open the console. It requires the operator role.";
    };
  };
  listen();
  document.addEventListener("visibilitychange", listen);
  const type = async (text) => { // keys typed during a request are batched into the next one
    typed += text;
    while (typed && !sending) {
      const body = typed;
      [typed, sending] = ["", true];
      const reply = await fetch(path, { method: "POST", body }).catch(() => null);
      sending = false;
      if (reply && !reply.ok) answer.textContent = (await reply.json()).detail;
    }
  };
  log.addEventListener("paste", (event) => type(event.clipboardData.getData("text")));
  log.addEventListener("keydown", (event) => {
    const key = event.ctrlKey && /^[a-z]$/i.test(event.key) ? String.fromCharCode(event.key.toUpperCase().charCodeAt(0) - 64)
      : KEYS[event.key] ?? (event.key.length === 1 && !event.ctrlKey && !event.metaKey ? event.key : "");
    if (event.key === "Escape") { leaving = true; return; }
    const clipboard = event.ctrlKey && (key === "\x16" || (key === "\x03" && getSelection().toString()));
    if (!key || clipboard || (leaving && event.key === "Tab")) return;
    leaving = false;
    event.preventDefault();
    type(key);
  });
}

// -- screen: screenshots, keys and clicks; use `plasma vm screen` for a full VNC viewer

const KEYSYMS = { Backspace: 0xff08, Tab: 0xff09, Enter: 0xff0d, Escape: 0xff1b, Home: 0xff50, ArrowLeft: 0xff51, ArrowUp: 0xff52,
  ArrowRight: 0xff53, ArrowDown: 0xff54, PageUp: 0xff55, PageDown: 0xff56, End: 0xff57, Insert: 0xff63, Delete: 0xffff };

function keysyms(event) { // QEMU assumes a US keyboard layout
  const name = event.ctrlKey && event.altKey && event.key === "End" ? "Delete" : event.key, text = name.length === 1;
  const key = KEYSYMS[name] ?? (/^F\d+$/.test(name) ? 0xffbd + Number(name.slice(1)) : text && name.charCodeAt(0));
  const shift = text ? /[A-Z~!@#$%^&*()_+{}|:"<>?]/.test(name) : event.shiftKey, plain = event.getModifierState("AltGraph");
  return key ? [event.ctrlKey && !plain && 0xffe3, event.altKey && !plain && 0xffe9, shift && 0xffe1, key].filter(Boolean) : [];
}

async function watch(canvas) {
  const path = `/vms/${encodeURIComponent(canvas.dataset.vm)}/screen`, strokes = [];
  let leaving = false, sending = false;
  const send = async (stroke) => {
    strokes.push(stroke);
    while (strokes.length && !sending) {
      sending = true;
      const body = JSON.stringify(strokes.splice(0, 50));
      const reply = await fetch(path, { method: "POST", headers: { "Content-Type": "application/json" }, body }).catch(() => null);
      sending = false;
      if (reply && !reply.ok) answer.textContent = (await reply.json()).detail;
    }
  };
  canvas.addEventListener("keydown", (event) => {
    const keys = keysyms(event);
    if (!keys.length || event.metaKey || (leaving && event.key === "Tab")) return;
    leaving = event.key === "Escape";
    event.preventDefault();
    send({ keys });
  });
  canvas.addEventListener("contextmenu", (event) => event.preventDefault());
  canvas.addEventListener("mousedown", (event) => {
    const pixel = (offset) => Math.max(0, Math.round(offset * canvas.width / canvas.clientWidth));
    if (document.activeElement === canvas) send({ buttons: 1 << event.button, x: pixel(event.offsetX), y: pixel(event.offsetY) });
  });
  while (canvas.isConnected) {
    const reply = document.hidden ? null : await fetch(path).catch(() => null);
    if (reply?.status === 403) return canvas.replaceWith("Cannot show the screen. It requires the operator role.");
    const picture = reply?.ok && await reply.blob().then((blob) => createImageBitmap(blob)).catch(() => null);
    canvas.classList.toggle("stale", !picture);
    if (picture) {
      [canvas.width, canvas.height] = [picture.width, picture.height];
      canvas.getContext("2d").drawImage(picture, 0, 0);
      picture.close();
    }
    await new Promise((done) => setTimeout(done, picture && document.activeElement === canvas ? 150 : 1000));
  }
}

function start(part) {
  part.querySelectorAll(".serial").forEach(connect);
  part.querySelectorAll(".screen").forEach(watch);
}

start(document);
document.addEventListener("part-shown", (event) => start(event.target));
