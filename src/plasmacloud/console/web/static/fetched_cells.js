// Fills in the table cells whose values only another service knows, and keeps them filled across live updates.

import { bytes, call, regularly } from "./widgets.js";

const SOURCES = {
  "/v1/quotas": (quotas, { name, field, suffix = "", limit }) => {
    const used = quotas.find((each) => each.project === name)?.usage[field] ?? null;
    return used === null ? `unknown${suffix}` : `${limit && used >= limit ? "! " : ""}${bytes(used)}${suffix}`;
  },
  "/second-factors": (names, { name }) => names.includes(name) ? "✓ yes" : "no",
};
const answers = new Map(), cellsOf = (path) => document.querySelectorAll(`[data-fetch="${path}"]`);

function fill() {
  for (const [path, answer] of answers) {
    for (const cell of cellsOf(path)) cell.textContent = answer ? SOURCES[path](answer, cell.dataset) : `unknown${cell.dataset.suffix ?? ""}`;
  }
}

const refresh = regularly(new AbortController().signal, () => 30000, async (wanted) => {
  for (const path of Object.keys(SOURCES).filter((each) => cellsOf(each).length)) {
    const answer = await call(path).catch(() => null);
    if (wanted()) answers.set(path, answer);
  }
  fill();
});
document.addEventListener("part-shown", () => { fill(); refresh(); });
document.addEventListener("request-done", refresh);
