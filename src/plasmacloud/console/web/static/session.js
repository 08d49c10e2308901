// Sign-in and session renewal, and the helpers that all other scripts use.
"use strict";

const $ = (id) => document.getElementById(id);
const BASE = document.documentElement.dataset.base ?? ""; // the sub-path behind a reverse proxy

// Formats a date as "2027-01-31 14:05:09" in the browser's time zone, which the header's clock names.
const localTime = (date) => new Date(date - date.getTimezoneOffset() * 60000).toISOString().slice(0, 19).replace("T", " ");

async function renew() { // one tab at a time, because a refresh token is single-use
  if (!$("sign-out") && !$("sign-in")) return false;
  const ask = () => fetch(BASE + "/session/renew", { method: "POST" }).then((answer) => answer.ok, () => false);
  return navigator.locks ? navigator.locks.request("plasma-session", ask) : ask();
}

async function signIn(form) {
  const enter = () => location.replace(BASE + form.elements.to.value);
  form.addEventListener("submit", (event) => submitSignIn(event, form, enter));
  addEventListener("hashchange", () => location.reload());
  if (location.hash.length > 1) { // a sign-in link or a wall display: the fragment is never logged
    const token = location.hash.slice(1), route = token.startsWith("plasma-link_") ? "link" : "wall";
    history.replaceState(null, "", location.pathname);
    const answer = await fetch(`${BASE}/session/${route}`, { method: "POST", body: token }).catch(() => null);
    if (answer?.ok || (route === "link" && await renew())) return enter();
    $("refused").textContent = answer?.status === 401 && route === "wall"
      ? "This link is invalid or has expired." : explainRefusal(await readProblem(answer));
  } else if (!$("refused").textContent && await renew()) return enter();
  form.hidden = false;
  if (!form.contains(document.activeElement)) form.elements.name.focus();
}

async function submitSignIn(event, form, enter) { // the password stays in the form while a code is asked for
  event.preventDefault();
  const answer = await fetch(form.action, {
    method: "POST",
    body: new URLSearchParams(new FormData(form)),
    headers: { Accept: "application/problem+json" },
    redirect: "manual",
  }).catch(() => null);
  if (answer?.type === "opaqueredirect") return enter();
  if (answer?.status === 403) return form.submit(); // the error page explains the settings for a reverse proxy
  const problem = await readProblem(answer), needsCode = /:(code-required|wrong-code|too-many-codes)$/.test(problem.type);
  $("refused").textContent = problem.type?.endsWith(":code-required") ? "" : explainRefusal(problem);
  $("second-factor").hidden = !needsCode;
  form.elements.code.required = needsCode;
  const next = needsCode ? form.elements.code : form.elements.password;
  form.elements.code.value = next.value = "";
  next.focus();
}

async function readProblem(answer) {
  return await answer?.json().catch(() => null) ?? { detail: "the console does not answer", hint: "try again" };
}

function explainRefusal({ detail, hint }) {
  return hint ? `${detail}. ${hint[0].toUpperCase()}${hint.slice(1)}` : detail;
}

// A second submission would replace the first one's answer, which may be the only one with the recovery codes.
for (const form of document.querySelectorAll("form[method=post]:not(#sign-in)")) {
  let isSent = false;
  form.addEventListener("submit", (event) => {
    if (isSent) event.preventDefault();
    isSent = true;
  });
  addEventListener("pageshow", () => { isSent = false; });
}

if ($("sign-in")) signIn($("sign-in"));
if ($("sign-out")) setInterval(renew, 240000); // access tokens expire after ten minutes
