// Shows what a VM's guest waits for. The server makes the diagnosis, and this script only lays it out.

import { call, element, regularly, table, visible } from "./widgets.js";

const percent = (share) => share === null ? "not measured" : `${Math.round(100 * share)}%`;

function causeOf({ says, share, advice, command }) {
  const text = element("span", {}, element("b", { className: "warn" }, "! "), visible(`${says} That cost ${percent(share)} of the time. ${advice}`));
  return element("p", { className: "why" }, text, command ? element("code", { className: "shell" }, visible(command)) : null);
}

export function start(section, signal) {
  const status = section.querySelector("[role=status]"), causes = section.querySelector(".causes"), details = section.querySelector("details");
  const say = (text) => { if (status.textContent !== text) status.textContent = text; };
  regularly(signal, () => 10000, async (wanted) => {
    const answer = await call(section.dataset.source).catch((error) => ({ says: `Not measured: ${error.message}.`, causes: [], waits: [] }));
    if (!wanted()) return;
    say(visible(answer.says));
    if (getSelection().isCollapsed || !causes.contains(getSelection().anchorNode)) causes.replaceChildren(...answer.causes.map(causeOf)); // The user may be copying a command.
    details.hidden = !answer.seconds;
    const rows = answer.waits.map((line) => [visible(line.resource), percent(line.share), visible(line.detail)]);
    details.lastElementChild.replaceChildren(table("Waits", [`in the last ${Math.round(answer.seconds)} s`, "waited", "detail"], rows));
  });
}
