// Live page updates, running clocks, the command bar and VM consoles. The server escapes all HTML that it sends.
"use strict";

const $ = (id) => document.getElementById(id);
const SILENCE_MS = 3000, HIDDEN_MS = 30000, SERIAL_CHARS = 65536;
let heard = performance.now(); // when the store last responded

// -- live updates

const shown = new Map();

function show(id, html) {
  const part = $(id);
  if (!part || shown.get(id) === html) return;
  shown.set(id, html);
  const serial = part.querySelector(".serial");
  if (serial && html.includes('class="serial"')) return; // keep the live console
  if (part.querySelector(".screen") && html.includes('class="screen"')) return;
  serial?.source.close();
  const focused = part.contains(document.activeElement) ? document.activeElement.outerHTML : null;
  part.innerHTML = html;
  if (focused) [...part.querySelectorAll("a, button")].find((each) => each.outerHTML === focused)?.focus();
  startClocks(part);
  part.querySelectorAll(".serial").forEach(connect);
  part.querySelectorAll(".screen").forEach(watch);
}

function startClocks(part) {
  for (const clock of part.querySelectorAll("time[data-ms]")) clock.began = performance.now() - clock.dataset.ms;
}

function duration(ms) { // same format as the server's `format_elapsed`
  const s = ms / 1000;
  if (s < 60) return `${s.toFixed(1)} s`;
  return s < 3600 ? `${Math.round(s / 60)} min` : s < 172800 ? `${Math.round(s / 3600)} h` : `${Math.round(s / 86400)} days`;
}

setInterval(() => {
  if (!document.body.dataset.live || document.hidden) return;
  const now = performance.now(), silent = now - heard > SILENCE_MS;
  if (silent) $("silent-for").textContent = duration(now - heard);
  else for (const clock of document.querySelectorAll("time[data-ms]")) clock.textContent = duration(now - clock.began);
  $("silence").hidden = !silent;
  document.body.classList.toggle("silent", silent);
}, 100);

let source, again;

function follow() { // browsers allow only six connections per server, so hidden tabs poll instead of streaming
  clearTimeout(again);
  source?.close();
  source = new EventSource(`/live?page=${encodeURIComponent(location.pathname)}`);
  source.addEventListener("page", (event) => {
    const news = JSON.parse(event.data);
    document.title = news.title;
    $("icon").href = news.icon;
    for (const [id, html] of Object.entries(news.parts)) show(id, html);
  });
  source.addEventListener("gone", () => location.reload());
  source.addEventListener("tick", (event) => {
    const tick = JSON.parse(event.data);
    if (tick.version !== document.body.dataset.version) location.reload();
    heard = performance.now() - tick.age_ms;
    $("live").textContent = tick.now;
    if (document.hidden) { source.close(); again = setTimeout(follow, HIDDEN_MS); }
  });
  source.onerror = async () => {
    if (source.readyState !== EventSource.CLOSED) return; // the browser reconnects by itself
    await renew();
    const page = await fetch(location.pathname, { method: "HEAD", headers: { Accept: "text/html" } }).catch(() => null);
    if (page?.redirected) location.replace(page.url); // the sign-in page
    else again = setTimeout(follow, 1000);
  };
}

document.addEventListener("visibilitychange", () => {
  if (document.hidden || !document.body.dataset.live) return;
  heard = performance.now();
  follow();
});

// -- sessions

async function renew() { // one tab at a time, because a refresh token is single-use
  if (!$("sign-out") && !$("sign-in")) return false;
  const ask = () => fetch("/session/renew", { method: "POST" }).then((answer) => answer.ok, () => false);
  return navigator.locks ? navigator.locks.request("plasma-session", ask) : ask();
}

async function signIn(form) {
  if (location.hash.length > 1) { // a wall display link: the token is in the fragment, so it is never logged
    const token = location.hash.slice(1);
    history.replaceState(null, "", location.pathname);
    const answer = await fetch("/session/wall", { method: "POST", body: token });
    if (answer.ok) return location.replace("/");
    $("refused").textContent = "This link is invalid or has expired.";
  } else if (await renew()) return location.replace(form.elements.to.value);
  form.hidden = false;
  form.elements.name.focus();
}

// -- commands

const bar = $("command"), answer = $("answer");

document.addEventListener("click", (event) => {
  const button = event.target.closest(".do");
  if (!button || !bar) return;
  bar.value = button.textContent.trim().replace(/^plasma /, "");
  bar.focus();
});

document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || !bar || event.target.closest("input, .serial, .screen")) return;
  event.preventDefault();
  bar.focus();
});

async function run(line) {
  const found = await (await fetch(`/command?line=${encodeURIComponent(line)}`)).json();
  if (found.page) return location.assign(found.page);
  if (!found.method) return found.says || found.detail;
  const headers = { "Content-Type": "application/json", "Idempotency-Key": `${Date.now()}-${Math.random()}` };
  const reply = await fetch(found.path, { method: found.method, headers: { ...headers, ...found.headers }, body: found.body });
  const body = reply.status === 204 ? {} : await reply.json();
  if (!reply.ok) return [body.detail, body.hint].filter(Boolean).join(". ");
  return body.status ? `${body.name} is ${body.status.state}${body.status.reason ? `: ${body.status.reason}` : ""}` : "done";
}

$("bar")?.addEventListener("submit", async (event) => {
  event.preventDefault();
  answer.textContent = "…";
  try {
    answer.textContent = (await run(bar.value)) || "";
    bar.select();
  } catch (problem) {
    answer.textContent = `Request failed: ${problem.message}`;
  }
});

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

if (document.body.dataset.live) {
  startClocks(document);
  follow();
  setInterval(renew, 240000); // access tokens expire after ten minutes
  document.querySelectorAll(".serial").forEach(connect);
  document.querySelectorAll(".screen").forEach(watch);
}
if ($("sign-in")) signIn($("sign-in"));
