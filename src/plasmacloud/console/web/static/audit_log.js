// The audit log on the activity page. It is read on request, a page at a time.

import { call, element, table, visible } from "./widgets.js";

const HEADS = ["time", "user", "action", "outcome", "from", "request", "details"];

function cells(entry) {
  const outcome = entry.outcome + (entry.dry_run ? " (dry run)" : "") + (entry.times > 1 ? `, ${entry.times} times` : "");
  const details = [entry.details, entry.why].filter(Boolean).join("; ");
  return [localTime(new Date(entry.at_s * 1000)), ...[entry.who || "not signed in", entry.what, outcome, entry.address || entry.service, entry.request ?? "", details].map(visible)];
}

export function start(panel) {
  const form = panel.querySelector("form"), rows = panel.querySelector(".rows");
  let asked = 0;
  const load = async (search, before = 0, shown = []) => {
    const mine = ++asked;
    try {
      const page = await call("/audit-entries", { q: search, before }), entries = [...shown, ...page.entries];
      if (mine !== asked) return;
      rows.replaceChildren(entries.length ? table("Audit log", HEADS, entries.map(cells))
        : element("p", { className: "soft" }, page.before ? "Nothing matches among the latest entries." : "No entry matches."));
      if (page.unreadable) rows.append(element("p", { className: "warn" }, "Some entries cannot be read. Run plasma audit verify."));
      if (page.before) rows.append(element("button", { type: "button", onclick: () => load(search, page.before, entries) }, "Show older entries"));
    } catch (error) {
      rows.replaceChildren(element("p", { className: "soft" }, `The audit log cannot be read: ${error.message}.`));
    }
  };
  form.addEventListener("submit", (event) => { event.preventDefault(); load(form.elements.words.value); });
}
