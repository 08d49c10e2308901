// The usage graphs of a VM, a host or the pools.

import { chartsIn } from "./charts.js";
import { call, regularly } from "./widgets.js";

export function start(section, signal) {
  const period = section.querySelector("select"), status = section.querySelector("[role=status]");
  const show = chartsIn(section.querySelector(".charts"), signal, 150);
  const say = (text) => { if (status.textContent !== text) status.textContent = text; };
  const refresh = regularly(signal, () => period.value === "1h" ? 10000 : 60000, async (wanted) => {
    try {
      const answer = await call(section.dataset.source, { period: period.value });
      if (!wanted()) return;
      for (const option of period.options) option.disabled = !answer.has_history && option.value !== "1h";
      const hasData = answer.charts.some((chart) => chart.lines.some((line) => line.values.some((value) => value !== null)));
      say(hasData ? answer.note : `There are no measurements for this period. ${answer.note}`);
      show(hasData ? answer : { ...answer, charts: [] });
    } catch (error) {
      if (wanted()) say(`The graphs are not up to date: ${error.message}.`);
    }
  });
  period.addEventListener("change", refresh);
}
