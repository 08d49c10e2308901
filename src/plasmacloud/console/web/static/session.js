// Sign-in and session renewal, and the helpers that all other scripts use.
"use strict";

const $ = (id) => document.getElementById(id);
const BASE = document.documentElement.dataset.base ?? ""; // the sub-path behind a reverse proxy

async function renew() { // one tab at a time, because a refresh token is single-use
  if (!$("sign-out") && !$("sign-in")) return false;
  const ask = () => fetch("/session/renew", { method: "POST" }).then((answer) => answer.ok, () => false);
  return navigator.locks ? navigator.locks.request("plasma-session", ask) : ask();
}

async function signIn(form) {
  if (location.hash.length > 1) { // a wall display link: the token is in the fragment, so it is never logged
    const token = location.hash.slice(1);
    history.replaceState(null, "", location.pathname);
    const answer = await fetch("/session/wall", { method: "POST", body: token });
    if (answer.ok) return location.replace("/");
    $("refused").textContent = "This link is invalid or has expired.";
  } else if (await renew()) return location.replace(form.elements.to.value);
  form.hidden = false;
  form.elements.name.focus();
}

if ($("sign-in")) signIn($("sign-in"));
if (document.body.dataset.live) setInterval(renew, 240000); // access tokens expire after ten minutes
