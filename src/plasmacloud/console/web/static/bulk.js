// Bulk actions in the VM list. Each selected VM gets the same API request that its own form would send.
const selected = new Set(), boxes = () => [...document.querySelectorAll("input[data-select]")];
const UNATTENDED = ["vm start", "vm stop", "vm restart", "vm delete"]; // The cluster finishes these by itself.
const AT_ONCE = 2;

function showSelection() { // A live update replaces the rows. A VM that has left the list is no longer selected.
  const listed = new Set(boxes().map((box) => box.value));
  for (const name of selected) if (!listed.has(name)) selected.delete(name);
  for (const box of boxes()) box.checked = selected.has(box.value);
  for (const button of document.querySelectorAll("[data-bulk]")) button.disabled = !selected.size;
  if ($("selected")) $("selected").textContent = `${selected.size} selected`;
  const all = $("select-all");
  if (all) Object.assign(all, { checked: selected.size === listed.size, indeterminate: selected.size > 0 && selected.size < listed.size });
}

async function applyTo(name, command, values) {
  const plan = await ask("plan", { command, values });
  if (plan.problem) throw new Refusal(400, plan.problem);
  const isUnattended = UNATTENDED.includes(command);
  if (isUnattended) plan.request.path = plan.request.path.replace(/\?wait=\w+&?/, "?");
  const { message } = await sendPlan(plan);
  selected.delete(name);
  return isUnattended ? "Requested." : message;
}

async function openBulkDialog({ bulk: command, field }) {
  const names = [...selected].sort(), subject = names.length === 1 ? names[0] : `${names.length} VMs`;
  dialog.innerHTML = (await ask("dialog", { command, values: { [field]: subject } })).dialog;
  dialog.onclose = null;
  const form = dialog.firstElementChild, submit = form.querySelector("[type=submit]"), cancel = form.querySelector(".cancel");
  const list = Object.assign(document.createElement("ul"), { className: "targets", tabIndex: 0, ariaLabel: "Selected VMs" });
  const items = new Map(names.map((name) => [name, Object.assign(document.createElement("li"), { textContent: name })]));
  list.append(...items.values());
  form.querySelector(".equivalent").replaceWith(list);
  form.addEventListener("input", checkRetyped);
  cancel.onclick = () => dialog.close();
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const values = valuesOf(form, { secrets: true }), queue = [...names], isOpen = () => form.isConnected && dialog.open;
    let accepted = 0;
    const work = async () => {
      while (queue.length && isOpen()) {
        const name = queue.shift(), item = items.get(name);
        item.textContent = `… ${name}`;
        try {
          item.textContent = `✓ ${name}: ${await applyTo(name, command, { ...values, [field]: name })}`;
          accepted += 1;
        } catch (error) {
          Object.assign(item, { textContent: `✕ ${name}: ${error.message}`, className: "failed" });
          list.prepend(item);
        }
      }
    };
    list.classList.add("results");
    [submit.disabled, cancel.textContent, window.onbeforeunload] = [true, "Skip the rest", (leaving) => leaving.preventDefault()];
    await Promise.all(Array.from({ length: AT_ONCE }, work));
    [submit.hidden, cancel.textContent, window.onbeforeunload] = [true, "Close", null];
    const summary = `${submit.textContent}: requested for ${accepted} of ${names.length} VMs.`;
    showSelection();
    if (accepted < names.length && isOpen()) {
      form.querySelector(".problem").textContent = `${summary} The others stay selected.`;
      return;
    }
    if (isOpen()) dialog.close();
    say(`${summary} Activity shows the results.`, accepted < names.length);
  });
  dialog.showModal();
}

document.addEventListener("change", ({ target }) => {
  const changed = target.id === "select-all" ? boxes() : target.matches("[data-select]") ? [target] : [];
  for (const box of changed) selected[target.checked ? "add" : "delete"](box.value);
  showSelection();
});
document.addEventListener("click", ({ target }) => {
  if (!target.dataset.bulk) return;
  say("");
  openBulkDialog(target.dataset).catch((error) => say(error.message, true));
});
document.addEventListener("part-shown", showSelection);
for (const box of boxes()) if (box.checked) selected.add(box.value);
showSelection();
