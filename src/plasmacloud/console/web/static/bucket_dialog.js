// The dialog of the bucket browser's changes, which are S3 requests and so have no equivalent `plasma` command.

import { element } from "./widgets.js";

// Asks for a name (`label`) or a confirmation (`warning`). `run` receives the name, and returns the notice.
export function askAndRun({ title, button, label, help = "", warning = "", run }) {
  const input = label && element("input", { id: "field-name", name: "name", required: true, autocomplete: "off", autocapitalize: "off", spellcheck: false });
  const field = input ? element("div", { className: "field" }, element("label", { htmlFor: input.id }, label), input, element("small", {}, help)) : null;
  const problem = element("p", { className: "problem", role: "alert" });
  const cancel = element("button", { type: "button", autofocus: !input, onclick: () => dialog.close() }, "Cancel");
  const submit = element("button", { type: "submit", className: warning ? "danger" : "primary" }, button);
  const form = element("form", {}, element("h2", { id: "dialog-title" }, title), element("p", { className: "warning" }, ...warning ? [warning] : []),
    field, problem, element("div", { className: "buttons" }, cancel, submit));
  form.onsubmit = async (event) => {
    event.preventDefault();
    [submit.disabled, cancel.textContent, problem.textContent] = [true, "Close", ""];
    try {
      say(await run(input?.value.trim()));
      if (form.isConnected) dialog.close();
    } catch (error) {
      if (form.isConnected && dialog.open) problem.textContent = sentence(error.message);
      else say(sentence(error.message), true);
    } finally {
      submit.disabled = false;
    }
  };
  say("");
  dialog.onclose = null;
  dialog.replaceChildren(form);
  dialog.showModal();
}
