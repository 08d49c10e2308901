// Helpers for the parts of a page that scripts build. Text from outside only ever becomes a text node.

export function element(tag, properties = {}, ...children) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children.filter((child) => child !== null));
  return made;
}

// Replaces control characters and direction overrides, which could disguise a name.
export const visible = (text) => text.replace(/[\0-\x1f\x7f-\x9f\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff]/g,
  (char) => `⟨U+${char.charCodeAt(0).toString(16).toUpperCase().padStart(4, "0")}⟩`);

export const urlOf = (path, query = {}) => `${BASE}${path}?${new URLSearchParams(query)}`;

export function failure(status, text) {
  let problem = {};
  try { problem = JSON.parse(text); } catch { /* A proxy's error page is not JSON. */ }
  const message = problem.detail ? [problem.detail, problem.hint].filter(Boolean).join("; ") : `the server returned HTTP ${status}`;
  return Object.assign(new Error(visible(message)), { type: problem.type ?? "" });
}

// Returns a route's JSON answer, or throws an error whose message is meant for the user.
export async function call(path, query = {}, options = {}) {
  const send = () => fetch(urlOf(path, query), options).catch(() => { throw new Error("the console does not answer"); });
  let answer = await send();
  if (answer.status === 401 && await renew()) answer = await send();
  if (!answer.ok) throw failure(answer.status, await answer.text());
  return answer.status === 204 ? null : answer.json();
}

// Runs `step` now and then regularly while the tab is visible. Calling the result runs it again at once.
// `step` receives a function that tells whether its result is still wanted.
export function regularly(signal, everyMs, step) {
  let timer, turn = 0;
  const run = async () => {
    clearTimeout(timer);
    const own = ++turn, wanted = () => own === turn && !signal.aborted;
    if (!document.hidden) await step(wanted);
    if (wanted()) timer = setTimeout(run, everyMs());
  };
  document.addEventListener("visibilitychange", run, { signal });
  signal.addEventListener("abort", () => clearTimeout(timer));
  run();
  return run;
}

const digits = (value) => String(Math.abs(value) >= 1000 ? Math.round(value) : Number(value.toPrecision(3)));

export function bytes(value) {
  const power = Math.min(5, Math.max(0, Math.floor(Math.log2(Math.abs(value) || 1) / 10)));
  return `${digits(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

export function table(label, heads, rows) {
  const head = element("tr", {}, ...heads.map((text) => element("th", { scope: "col" }, text)));
  const body = element("tbody", {}, ...rows.map(tableRow));
  return element("div", { className: "wide", tabIndex: 0 }, element("table", { ariaLabel: label }, element("thead", {}, head), body));
}

export function tableRow([first, ...rest]) {
  return element("tr", {}, element("th", { scope: "row" }, first), ...rest.map((cell) => element("td", {}, cell)));
}
