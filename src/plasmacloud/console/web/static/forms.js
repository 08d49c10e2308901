// Dialogs. The console's server turns values into a request, and this script sends it to the API.
"use strict";

const dialog = $("dialog");
const newKey = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

class Refusal extends Error {
  constructor(status, problem) {
    const hint = problem?.hint && problem.hint.replace(/^(?!plasma)./, (first) => first.toUpperCase());
    super([problem?.detail ?? `The server answered with status ${status}`, hint].filter(Boolean).map(sentence).join(" "));
    this.problem = problem;
    this.isUnanswered = status >= 500 && !problem?.type; // A proxy has given up, and the console may still be working.
    this.loss = problem?.type?.endsWith(":confirmation-required") ? sentence(problem.detail.replace(/^./, (first) => first.toUpperCase())) : "";
  }
}

// XMLHttpRequest, because fetch does not report the progress of an upload.
function transfer({ method, path, headers = {}, body }, { signal, progress } = {}) {
  return new Promise((resolve, reject) => {
    const request = new XMLHttpRequest();
    request.open(method, BASE + path);
    request.responseType = "json";
    if (body) request.setRequestHeader("Content-Type", body instanceof Blob ? "application/octet-stream" : "application/json");
    for (const [name, value] of Object.entries(headers)) request.setRequestHeader(name, value);
    if (progress) request.upload.onprogress = (event) => progress(event.loaded, event.total);
    request.onload = () => resolve(request);
    request.onerror = () => reject(Object.assign(new Error("The connection to the console failed. The request may have taken effect."), { isUnanswered: true }));
    request.onabort = () => reject(Object.assign(new Error("The upload was interrupted."), { wasAborted: true }));
    signal?.addEventListener("abort", () => request.abort());
    request.send(body);
  });
}

async function exchange(request, options) {
  let reply = await transfer(request, options);
  if (reply.status === 401 && await renew()) reply = await transfer(request, options);
  if (reply.status >= 400) throw new Refusal(reply.status, reply.response);
  return reply;
}

async function send(request) {
  return (await exchange(request)).response ?? {};
}

function ask(what, question) {
  return send({ method: "POST", path: `/forms/${what}`, body: JSON.stringify({ project: document.body.dataset.project, ...question }) });
}

async function execute(plan, file, options) {
  requests += 1;
  try {
    return await carryOut(plan, file, options);
  } finally {
    requests -= 1;
  }
}

async function carryOut(plan, file, options) {
  const { result, message, notes } = await sendPlan(plan, file, options);
  const task = plan.request.path.startsWith("/v1/") && unfinishedOf(await tasksOf(options.key));
  const outcome = task ? { key: options.key, task, done: plan.done, message: notes } : { message };
  if (plan.then) await visit(plan.then, outcome);
  else announce(outcome);
  return result;
}

// The server may have had the whole file before the upload was aborted, so only its task knows what happened.
async function announceAbort(key, done) {
  const undone = "The upload was cancelled. Nothing was changed.";
  say("Cancelling the upload…");
  await pause(1000);
  const tasks = await tasksOf(key);
  if (!tasks) say("The upload was interrupted, and its outcome is unknown.", true);
  else announce({ key, task: tasks[0], done: `It was too late to cancel. ${done}`, undone, message: tasks.length ? "" : undone });
}

async function sendPlan(plan, file, options) {
  const headers = { "Idempotency-Key": options?.key ?? newKey(), ...plan.request.headers };
  const reply = await exchange({ ...plan.request, headers, body: file ?? plan.request.body }, options), result = reply.response ?? {};
  document.dispatchEvent(new CustomEvent("request-done", { detail: plan.request.path }));
  const status = result.status?.state ? result.status : null, notes = [...result.warnings ?? [], ...result.remarks ?? []];
  if (result.start_problem) throw new Error(sentence(result.start_problem));
  if (result.verified === false) throw new Error(sentence(`The backup ${result.name} failed its test restore: ${result.problem}`));
  if (status?.needs_restart?.length) notes.push(`Restart the VM to apply: ${status.needs_restart.join(", ")}`);
  if (status?.stayed && plan.request.path.includes("/migrate")) throw new Error(sentence(`${result.name} was not migrated: ${status.stayed}`));
  if (status?.powered_off && /\/(stop|restart)\?/.test(plan.request.path)) notes.push("It was powered off, because the guest did not shut down");
  const state = status && `${result.name} is ${status.state}${status.reason ? `: ${status.reason}` : ""}`;
  const done = reply.status === 202 && /[?&]wait=/.test(plan.request.path) ? "Requested, but not finished yet" : plan.done;
  const joined = (parts) => parts.filter(Boolean).map(sentence).join(" ");
  return { result, message: joined([done, state, ...notes]), notes: joined(notes) };
}

async function visit(path, outcome) { // the console learns of a new object a moment after the API has stored it
  for (let tries = 0; tries < 25 && (await fetch(BASE + path)).status === 404; tries++) await pause(200);
  sessionStorage.setItem("plasma-notice", JSON.stringify(outcome));
  source.close();
  location.assign(BASE + path);
}

// -- dialogs

function valuesOf(form, { secrets }) {
  const controls = [...form.elements].filter((each) => each.name), data = new FormData(form);
  return Object.fromEntries(controls.map((each) => [each.name,
    each.type === "checkbox" ? data.getAll(each.name).join("\n")
      : each.type === "file" ? each.files[0]?.name ?? ""
        : each.type === "password" && !secrets ? each.value && "hidden" : each.value]));
}

function planOf(form, secrets) {
  return ask("plan", { command: form.dataset.command, values: valuesOf(form, { secrets }), before: JSON.parse(form.dataset.before) });
}

async function loadChoices(form) {
  const problem = form.querySelector(".problem");
  for (const select of form.querySelectorAll("select[data-source]")) {
    const path = (await planOf(form, false)).sources[select.name];
    if (path === select.loaded || path.includes("//")) continue;
    select.loaded = path;
    const found = await send({ method: "GET", path }).catch((error) => { problem.textContent = error.message; return null; });
    if (path !== select.loaded) continue;
    if (found) problem.textContent = found.length ? "" : "There is nothing to choose from.";
    const labelOf = (each) => [each.name, each.verified === false && "(not verified)", each.excluded_disks?.length && `(without ${each.excluded_disks.join(", ")})`].filter(Boolean).join(" ");
    const chosen = select.value;
    select.replaceChildren(...(found ?? []).map((each) => new Option(labelOf(each), each.name, false, each.name === chosen)));
  }
}

function checkRetyped() {
  const retype = $("retype");
  retype?.setCustomValidity(retype.value === retype.dataset.expected ? "" : `Type ${retype.dataset.expected} exactly.`);
}

async function loadProject(form) { // Each project has its own images and networks. What the user has chosen is kept.
  const fresh = document.createElement("template");
  fresh.innerHTML = (await ask("dialog", { command: form.dataset.command, values: { project: form.elements.project.value } })).dialog;
  for (const control of form.querySelectorAll("[data-suggested]")) {
    const next = fresh.content.getElementById(control.id), chosen = control.value;
    const isChosen = chosen !== control.dataset.suggested && (!next.options || [...next.options].some((each) => each.value === chosen));
    control.parentElement.replaceWith(next.parentElement);
    if (isChosen) next.value = chosen;
  }
}

function showEffect(form, { summary }) {
  form.querySelector("#preview").replaceChildren(...summary.map((line) => Object.assign(document.createElement("li"), { textContent: line })));
}

function guardOverwrite(form) { // A form that destroys data only if a checkbox is ticked asks for the name only then.
  const guard = form.querySelector("[data-needed-by]");
  if (!guard) return;
  const retype = guard.querySelector("input"), destroys = form.elements[guard.dataset.neededBy].checked;
  guard.hidden = retype.disabled = !destroys;
  guard.querySelector("b").textContent = retype.dataset.expected = form.elements[guard.dataset.subject].value;
  form.querySelector("[type=submit]").className = destroys ? "danger" : "primary";
}

function showDialog(html) {
  dialog.innerHTML = html;
  const form = dialog.firstElementChild, problem = form.querySelector(".problem");
  const submit = form.querySelector("[type=submit]"), cancel = form.querySelector(".cancel"), upload = new AbortController();
  const equivalent = form.querySelector("#equivalent"); // `showSecret` may remove it while a preview is on its way
  const { textContent: label, className: style } = submit;
  let timer, asked = 0, clicks = 0, isConfirmed = false, isStoring = false;
  let key = newKey(); // It stays while the values do, so that a repeated submission is carried out once.
  const askToConfirm = (loss) => { // A confirmation holds only for the values whose loss was shown.
    isConfirmed = Boolean(loss);
    Object.assign(submit, loss ? { textContent: "Save and delete", className: "danger" } : { textContent: label, className: style });
    problem.textContent = loss;
    if (loss) cancel.focus();
  };
  const preview = async () => {
    const mine = ++asked, plan = await planOf(form, false).catch(() => null);
    if (plan && mine === asked) equivalent.textContent = plan.command;
    if (!plan || !form.querySelector("#preview")) return;
    const effect = plan.preview ? await send({ method: "GET", path: plan.preview }).catch((error) => ({ summary: [error.message] })) : { summary: [] };
    if (mine === asked) showEffect(form, effect);
  };
  form.addEventListener("input", (event) => {
    const name = form.elements.name, file = event.target.files?.[0];
    if (file && name && !name.value) name.value = file.name.toLowerCase().replace(/(\.(img|iso|qcow2|raw|vmdk|vhdx?|vdi|ova|xz|gz|zst|bz2))+$/, "").replace(/[^a-z0-9_.-]+/g, "-");
    if (isConfirmed) askToConfirm("");
    key = newKey();
    guardOverwrite(form);
    checkRetyped();
    clearTimeout(timer);
    timer = setTimeout(preview, 150);
  });
  form.addEventListener("change", () => loadChoices(form).then(preview));
  if (form.elements.project && form.querySelector("[data-suggested]")) form.elements.project.onchange = () => loadProject(form).then(preview, (error) => { problem.textContent = error.message; });
  submit.onclick = (event) => { clicks = event.detail; };
  cancel.onclick = () => dialog.close();
  dialog.onclose = () => { clearTimeout(timer); if (!isStoring) upload.abort(); };
  form.addEventListener("invalid", (event) => event.target.closest("details")?.setAttribute("open", ""), true);
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (submit.disabled) return;
    if (isConfirmed && clicks > 1) return; // the second half of a double click has not seen the question
    const file = form.querySelector("[type=file]")?.files[0], meter = form.querySelector("progress"), status = form.querySelector(".progress");
    const progress = (sent, total) => {
      Object.assign(meter, { max: total, value: sent });
      status.textContent = sent < total ? `Uploaded ${(sent / 2 ** 20).toFixed(0)} of ${(total / 2 ** 20).toFixed(0)} MiB` : "Checking and storing the image. This can no longer be cancelled.";
      if (isStoring = sent >= total) cancel.textContent = "Close";
    };
    const sentKey = key;
    let plan, isPending = true;
    [submit.disabled, meter.hidden, problem.textContent, status.textContent] = [true, !file, "", "Working…"];
    if (file) window.onbeforeunload = (leaving) => leaving.preventDefault();
    else cancel.textContent = "Close"; // the request continues, and its result appears on the page
    try {
      plan = await planOf(form, true);
      if (plan.problem) throw new Refusal(400, plan.problem);
      if (isConfirmed) plan.request.path += `${plan.request.path.includes("?") ? "&" : "?"}yes=true`;
      if (file) await renew(); // so that the file is not sent with a token that has expired
      if (file && upload.signal.aborted) return say("The upload was cancelled. Nothing was changed.");
      if (!file) showProgress(sentKey, meter, status, () => isPending && form.isConnected && dialog.open);
      const result = await execute(plan, file, { key: sentKey, ...file && { signal: upload.signal, progress } });
      if (plan.secret) return showSecret(form, result[plan.secret]);
      if (form.isConnected) dialog.close();
    } catch (error) {
      if (plan?.request && !error.isUnanswered) key = newKey(); // After any answer, submitting again is a new attempt.
      if (error.wasAborted) announceAbort(sentKey, plan.done);
      else if (!form.isConnected || !dialog.open) say(error.loss ? `Nothing was changed. ${error.loss}` : error.message, true);
      else if (error.loss) askToConfirm(error.loss);
      else showRefusal(form, error);
    } finally {
      isPending = isStoring = false;
      [submit.disabled, meter.hidden, status.textContent, window.onbeforeunload] = [false, true, "", null];
    }
  });
  guardOverwrite(form);
  dialog.showModal();
  if (form.querySelector("select[data-source]")) loadChoices(form).then(preview);
}

function showSecret(form, secret) {
  const make = (tag, properties) => Object.assign(document.createElement(tag), properties);
  const text = make("textarea", { id: "secret", value: secret, readOnly: true, rows: 3 });
  const field = make("div", { className: "field" }), buttons = make("div", { className: "buttons" });
  field.append(make("label", { htmlFor: "secret", textContent: "Copy the token now. It is not shown again." }), text);
  buttons.append(make("button", { type: "button", className: "primary", textContent: "Done", onclick: () => dialog.close() }));
  form.replaceChildren(form.querySelector("h2"), field, buttons);
  dialog.replaceChildren(form);
  dialog.onclose = () => dialog.replaceChildren();
  if (!dialog.open) dialog.showModal();
  text.select();
}

async function openForm(command, values) {
  try {
    say("");
    const html = (await ask("dialog", { command, values })).dialog;
    if (!dialog.open) showDialog(html); // A double click asks twice.
  } catch (error) {
    say(error.message, true);
  }
}

document.addEventListener("click", (event) => {
  const button = event.target.closest("button[data-form]");
  if (button) openForm(button.dataset.form, JSON.parse(button.dataset.values));
});

// -- the project switcher

$("project")?.addEventListener("change", (event) => {
  document.cookie = `plasma-project=${encodeURIComponent(event.target.value)}; path=${BASE || "/"}; max-age=31536000; samesite=lax`;
  location.assign(document.querySelector("nav [aria-current]")?.href ?? `${BASE}/`);
});
