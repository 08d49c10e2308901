// The table of a VM's backups. Its buttons open the restore form with that backup.

import { browse } from "./backup_files.js";
import { bytes, call, element, table, visible } from "./widgets.js";

const FORM = "vm backup restore";

function restoreButtons(backup, locked) {
  const button = (label, values) => {
    const made = element("button", { type: "button", className: values.in_place ? "risky" : "" }, label);
    if (values.in_place && locked) Object.assign(made, { disabled: true, title: locked });
    made.dataset.form = FORM;
    made.dataset.values = JSON.stringify({ vm: backup.vm, backup: backup.name, destination: backup.destination, ...values });
    return made;
  };
  return element("div", { className: "acts" },
    backup.of_earlier_vm ? null : button("In place", { in_place: "true" }),
    button("As a copy", { name: `${backup.vm.split("@")[0]}-copy` }),
    button("One disk", { disk: "root" }));
}

function holdCell(backup, mayHold) {
  const holds = backup.holds ?? [];
  const text = holds.map((hold) => hold.holder + (hold.until_ns ? ` until ${new Date(hold.until_ns / 1e6).toLocaleString()}` : "") + (hold.reason ? ` (${hold.reason})` : ""));
  const isHeld = holds.some((hold) => hold.holder === "operator");
  const button = element("button", { type: "button" }, isHeld ? "Release" : "Hold");
  Object.assign(button.dataset, { form: `vm backup ${isHeld ? "release" : "hold"}`, values: JSON.stringify({ vm: backup.vm, backup: backup.name }) });
  const remove = element("button", { type: "button", className: "risky", disabled: holds.length > 0 }, "Delete");
  Object.assign(remove.dataset, { form: "vm backup delete", values: JSON.stringify({ vm: backup.vm, backup: backup.name, destination: backup.destination }) });
  return element("div", { className: "acts" }, visible(text.join("; ")), ...mayHold && backup.available ? [button, remove] : []);
}

function filesButton(backup, section) {
  return backup.available ? element("button", { type: "button", onclick: () => browse(section, backup) }, "Browse") : "";
}

function cells(backup) {
  const notes = [backup.disks?.join(", ") ?? "not recorded"];
  if (backup.excluded_disks.length) notes.push(`without ${backup.excluded_disks.join(", ")}`);
  if (backup.taken_as !== backup.vm) notes.push(`taken as ${backup.taken_as}`);
  if (backup.of_earlier_vm) notes.push("of an earlier VM with this name");
  const state = backup.verified ? "✓ verified" : `! ${backup.problem ?? "not verified"}`;
  return [localTime(new Date(backup.taken_ns / 1e6)), visible(backup.destination), visible(notes.join("; ")), bytes(backup.size_bytes),
    element("b", { className: `status ${backup.verified ? "pass" : "warn"}` }, visible(state))];
}

export function start(panel, signal) {
  document.addEventListener("request-done", (event) => /\/backups\/[^/]+(\/hold)?(\?|$)/.test(event.detail) && load(panel), { signal });
  return load(panel);
}

async function load(panel) {
  const show = (content) => panel.querySelector(".rows").replaceChildren(content);
  const say = (text) => show(element("p", { className: "soft" }, text));
  const mayRestore = panel.querySelector(`[data-form="${FORM}"]`) !== null;
  const files = panel.querySelector(".backup-files");
  try {
    const backups = await call(`/v1/vms/${encodeURIComponent(panel.dataset.vm)}/backups`);
    if (!backups.length) return say("This VM has no backups.");
    const heads = ["taken", "destination", "disks", "size", "test restore", "held", ...files ? ["files"] : [], ...mayRestore ? ["restore"] : []];
    show(table("Backups", heads, backups.map((each) => [...cells(each), holdCell(each, panel.dataset.mayHold),
      ...files ? [filesButton(each, files)] : [], ...mayRestore ? [each.available ? restoreButtons(each, panel.dataset.locked) : ""] : []])));
  } catch (error) {
    say(`The backups cannot be listed: ${error.message}.`);
  }
}
