// Live page updates and running clocks. The server escapes all HTML that it sends.
"use strict";

const SILENCE_MS = 3000, HIDDEN_MS = 30000;
let heard = performance.now(); // when the store last responded

// -- live updates

// A part is replaced only when the server's HTML for it changes, so whatever a script has built inside it survives.
const shown = new Map([...document.querySelectorAll(".part")].map((part) => [part.id, part.innerHTML]));

function show(id, text) {
  const part = $(id), parsed = document.createElement("template");
  parsed.innerHTML = text;
  for (const link of parsed.content.querySelectorAll('a[href^="/"]')) link.setAttribute("href", BASE + link.getAttribute("href"));
  const html = parsed.innerHTML;
  if (!part || shown.get(id) === html) return;
  shown.set(id, html);
  const focused = part.contains(document.activeElement) ? document.activeElement.outerHTML : null;
  const scrolled = part.querySelector(".wide")?.scrollLeft;
  part.innerHTML = html;
  if (scrolled) part.querySelector(".wide")?.scrollTo(scrolled, 0);
  if (focused) [...part.querySelectorAll("a, button, input")].find((each) => each.outerHTML === focused)?.focus({ preventScroll: true });
  showTimes(part);
  part.dispatchEvent(new Event("part-shown", { bubbles: true }));
}

function showTimes(part) {
  for (const clock of part.querySelectorAll("time[data-ms]")) clock.began = performance.now() - clock.dataset.ms;
  for (const time of part.querySelectorAll("time[datetime]")) {
    const at = new Date(time.dateTime), text = localTime(at);
    time.textContent = "recent" in time.dataset ? text.slice(11) : text.slice(0, 16);
    time.title = `${text} ${zoneOf(at)}`;
  }
}

const ZONES = new Intl.DateTimeFormat(undefined, { timeZoneName: "short" });
const zoneOf = (date) => ZONES.formatToParts(date).find((each) => each.type === "timeZoneName").value;

function showNow(date) {
  $("live").textContent = `${localTime(date).slice(11)} ${zoneOf(date)}`;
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
let requests = 0; // in progress, from forms

function reload() { // a reload would discard what the user has typed, or the result that they are waiting for
  if (!requests && !$("dialog").open) location.reload();
}

function follow() { // browsers allow only six connections per server, so hidden tabs poll instead of streaming
  clearTimeout(again);
  source?.close();
  const page = (location.pathname.slice(BASE.length) || "/") + location.search;
  source = new EventSource(`${BASE}/live?${new URLSearchParams({ page, project: document.body.dataset.project })}`);
  source.addEventListener("page", (event) => {
    const news = JSON.parse(event.data);
    document.title = news.title;
    $("icon").href = BASE + news.icon;
    for (const [id, html] of Object.entries(news.parts)) show(id, html);
  });
  source.addEventListener("gone", reload);
  source.addEventListener("tick", (event) => {
    const tick = JSON.parse(event.data);
    if (tick.version !== document.body.dataset.version) reload();
    heard = performance.now() - tick.age_ms;
    showNow(new Date(tick.now));
    if (document.hidden) { source.close(); again = setTimeout(follow, HIDDEN_MS); }
  });
  source.onerror = async () => {
    if (source.readyState !== EventSource.CLOSED) return; // the browser reconnects by itself
    await renew();
    const reply = await fetch(location.href, { headers: { Accept: "text/html" } }).catch(() => null);
    if (reply?.redirected) location.replace(reply.url); // the sign-in page
    else if (reply?.status === 403) location.reload(); // the user has lost their role
    else again = setTimeout(follow, 1000);
  };
}

document.addEventListener("visibilitychange", () => {
  if (document.hidden || !document.body.dataset.live) return;
  heard = performance.now();
  follow();
});

if (document.body.dataset.live) {
  showTimes(document);
  showNow(new Date($("live").dataset.now));
  follow();
}
