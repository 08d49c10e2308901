// Shows the API's refusals in the terms of the open form: its labels replace the names of API fields and CLI options.
"use strict";

function showRefusal(form, error) {
  const controls = [...form.querySelectorAll("[data-api], [data-option]")], { field, rule, hint } = error.problem ?? {};
  const labelOf = (control) => control.labels[0].textContent.split(":")[0];
  const invalid = field?.split(".").reverse().map((name) => controls.find((each) => each.dataset.api === name)).find(Boolean);
  const text = invalid ? new Refusal(400, { detail: `${labelOf(invalid)} ${rule}`, hint }).message : error.message;
  // A command keeps its options, and a quoted value stays as it was typed.
  form.querySelector(".problem").textContent = text.replace(/`[^`]*`|\bplasma .*|(?<!\w)'[^']*'|(?<![\w-])(--[a-z][\w-]*|[a-z]+(_[a-z]+)+\b)/g, (word) => {
    const control = controls.find(({ dataset }) => word === dataset.option || word === dataset.api);
    return control ? `“${labelOf(control)}”` : word;
  });
  for (const control of controls) control.ariaInvalid = control === invalid ? "true" : null;
  invalid?.closest("details")?.setAttribute("open", "");
  invalid?.focus();
}
