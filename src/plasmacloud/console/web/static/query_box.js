// The query box and the firing alerts of the Metrics page. The query is kept in the URL's fragment, for sharing.

import { chartsIn } from "./charts.js";
import { call, element, regularly, table, visible } from "./widgets.js";

export async function start(section, signal) {
  const form = section.querySelector("form"), { tenant, promql, period } = form.elements;
  const [queryStatus, alertStatus] = section.querySelectorAll("[role=status]"), alerts = section.querySelector(".alerts");
  const show = chartsIn(section.querySelector(".charts"), signal, 260), saved = new URLSearchParams(location.hash.slice(1));
  let tenants = [];
  try {
    tenants = await call("/series/tenants");
    if (!tenants.length) throw new Error("FlareDB has no tenant that you can read");
  } catch (error) {
    queryStatus.textContent = alertStatus.textContent = `Not available: ${error.message}.`;
    return;
  }
  tenant.replaceChildren(...tenants.map((name) => new Option(name, name, false, name === (saved.get("tenant") ?? "default"))));
  promql.value = saved.get("promql") ?? "";
  period.value = saved.get("period") ?? "1h";
  form.hidden = false;

  let asked = promql.value ? Object.fromEntries(new FormData(form)) : null;
  const runQuery = regularly(signal, () => asked?.period === "1h" ? 15000 : 60000, async (wanted) => {
    if (!asked) return;
    const answer = await call("/series/query", asked).catch((error) => ({ charts: [], note: error.message, failed: true }));
    if (!wanted()) return;
    queryStatus.textContent = answer.failed ? `✕ ${answer.note}` : answer.note;
    queryStatus.className = answer.failed ? "failed" : "soft";
    show(answer);
  });
  let listed = "";
  regularly(signal, () => 10000, async (wanted) => {
    const answer = await call("/series/alerts").catch((error) => ({ alerts: [], problem: error.message }));
    if (!wanted() || listed === (listed = JSON.stringify(answer))) return;
    const part = answer.count > answer.alerts.length ? `; the first ${answer.alerts.length} are shown` : "";
    alertStatus.textContent = answer.problem ? `Unknown: ${answer.problem}.` : `${answer.count || "None"} in the tenants that you can read${part}`;
    alerts.replaceChildren(answer.alerts.length ? table("Firing alerts", ["alert", "since", "summary", "tenant", "labels"], answer.alerts.map(alertRow)) : "");
  });

  form.addEventListener("submit", (event) => {
    event.preventDefault();
    asked = Object.fromEntries(new FormData(form));
    history.replaceState(null, "", `#${new URLSearchParams(asked)}`);
    queryStatus.textContent = "Running…";
    runQuery();
  });
  for (const choice of [tenant, period]) choice.addEventListener("change", () => promql.value && form.requestSubmit());
}

function alertRow({ labels: { alertname, severity, ...labels }, annotations, activeAt, tenant }) {
  const critical = severity === "critical", command = annotations.command ? element("code", {}, visible(annotations.command)) : null;
  return [
    element("b", { className: critical ? "fail" : "warn" }, `${critical ? "✕" : "!"} ${visible(alertname ?? "")}`),
    activeAt ? localTime(new Date(activeAt)) : "",
    element("span", {}, visible(annotations.summary ?? annotations.description ?? ""), command && element("br"), command),
    tenant,
    visible(Object.entries(labels).map(([name, value]) => `${name}=${value}`).join(", ")),
  ];
}
