// The notice on a page, and the tasks of a request. A notice reports a result only once the task has it.
"use strict";

const notice = $("answer");
const sentence = (text) => text && `${text}${/[.!?]$/.test(text) ? "" : "."}`;
const pause = (ms) => new Promise((done) => setTimeout(done, ms));
const BEGINNINGS = ["create", "drain", "drain-drive"]; // The forms of these tasks report only that they have begun.
let notices = 0;

function say(content, failed = false) {
  notices += 1;
  notice.replaceChildren(...[content].flat().filter(Boolean));
  notice.classList.toggle("failed", failed);
}

// `key` is the request's Idempotency-Key. The result is null if the console does not answer.
const tasksOf = (key) => ask("tasks", { text: key }).catch(() => null);
const unfinishedOf = (tasks) => tasks?.find((task) => task.state === "running" && !BEGINNINGS.includes(task.kind));

function describeTask(task) {
  const link = Object.assign(document.createElement("a"), { href: `${BASE}/tasks/${task.id}`, textContent: `${task.kind} ${task.subject}` });
  return [link, task.message ? `: ${sentence(task.message)}` : "."];
}

// Shows the progress of a request's task in a dialog, for as long as `isWanted` returns true.
async function showProgress(key, meter, status, isWanted) {
  while (await pause(700), isWanted()) {
    const task = (await tasksOf(key))?.findLast((each) => each.state === "running");
    if (!task || !isWanted()) continue;
    Object.assign(meter, { hidden: !task.total_bytes, max: task.total_bytes || 1, value: task.done_bytes });
    const [link, text] = describeTask(task);
    if (status.firstElementChild?.href === link.href) status.lastChild.textContent = text; // The link keeps the focus.
    else status.replaceChildren(Object.assign(link, { target: "_blank" }), text);
  }
}

// Says `message`. With a `task`, it follows that task until it ends or another notice appears, and only then says `done`.
async function announce({ message = "", key, task, done, undone }) {
  if (!task) return say(message);
  while (task.state === "running") {
    say(["In progress: ", ...describeTask(task), message && ` ${message}`]);
    const mine = notices;
    await pause(1000);
    task = (await tasksOf(key))?.find((each) => each.id === task.id) ?? task;
    if (mine !== notices) return;
  }
  if (task.state === "succeeded") say([done && `${sentence(done)} `, "Finished: ", ...describeTask(task), message && ` ${message}`]);
  else if (task.state === "cancelled" && undone) say(undone);
  else say([`The result is “${task.state}”: `, ...describeTask(task)], true);
}

if (notice) {
  const carried = sessionStorage.getItem("plasma-notice");
  sessionStorage.removeItem("plasma-notice");
  if (carried?.startsWith("{")) announce(JSON.parse(carried));
  notice.addEventListener("click", (event) => getSelection().isCollapsed && !event.target.closest("a") && say(""));
}
