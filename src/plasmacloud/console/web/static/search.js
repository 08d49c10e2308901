// The search in the header: a combobox whose results open a page or a form.
"use strict";

{
  const input = $("search"), list = $("results");
  let results = [], active = 0, asked = 0, pending = Promise.resolve();

  const showResults = (isOpen) => {
    list.replaceChildren(...results.map(({ label, note }, at) => {
      const item = Object.assign(document.createElement("li"), { id: `result-${at}`, role: "option", ariaSelected: String(at === active) });
      item.append(Object.assign(document.createElement("span"), { textContent: label }), Object.assign(document.createElement("small"), { textContent: note }));
      item.onmousedown = (event) => event.preventDefault(); // The input would lose the focus, and close the list.
      item.onclick = () => open(results[at]);
      return item;
    }));
    list.hidden = !isOpen || !results.length;
    $("no-results").textContent = isOpen && !results.length && input.value.trim() ? "Nothing matches." : "";
    input.ariaExpanded = String(!list.hidden);
    input.setAttribute("aria-activedescendant", list.hidden ? "" : `result-${active}`);
    list.children[active]?.scrollIntoView({ block: "nearest" });
  };

  const find = async () => {
    const mine = ++asked;
    const found = await ask("search", { text: input.value }).catch((error) => say(error.message, true) ?? []);
    if (mine !== asked) return;
    [results, active] = [found, 0];
    showResults(document.activeElement === input);
  };

  const open = (result) => {
    if (!result) return;
    [input.value, results] = ["", []];
    showResults(false);
    if (result.page) location.assign(BASE + result.page);
    else openForm(result.form, result.values ?? {});
  };

  input?.addEventListener("input", () => { pending = find(); });
  input?.addEventListener("focus", () => showResults(true));
  input?.addEventListener("blur", () => showResults(false));
  input?.addEventListener("keydown", (event) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (event.key === "Escape") return input.blur();
    if (!step || !results.length) return;
    event.preventDefault();
    active = (active + step + results.length) % results.length;
    showResults(true);
  });
  $("bar")?.addEventListener("submit", async (event) => {
    event.preventDefault();
    await pending; // Enter can be faster than the results of the last key.
    open(results[active]);
  });
  document.addEventListener("keydown", (event) => {
    if (event.key !== "/" || !input || event.target.closest("input, textarea, select, dialog, .serial, .screen")) return;
    event.preventDefault();
    input.focus();
  });
  if (input) input.disabled = false;
}
