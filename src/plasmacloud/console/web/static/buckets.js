// The bucket browser. The open folder is kept in the URL's fragment, so links and the Back button work.

import { askAndRun } from "./bucket_dialog.js";
import { bytes, call, element, failure, table, urlOf, visible } from "./widgets.js";

const ROWS = 200, PAGES_AT_ONCE = 5;
const folderLink = (text, place) => element("a", { href: `#${new URLSearchParams(place)}` }, text);
const pathOf = (bucket, rest = "") => `/buckets/${encodeURIComponent(bucket)}${rest}`;

function button(text, label, onclick) {
  return element("button", { type: "button", className: text === "Delete" ? "risky" : "", ariaLabel: `${text} ${label}`.trim(), onclick }, text);
}

export function start(section, signal) {
  const part = (name) => section.querySelector(`[data-part=${name}]`);
  const status = part("status"), chooser = part("chooser"), keyForm = part("key"), dialog = part("link");
  let bucket = "", prefix = "", turn = 0, entries = [], next = "", shownRows = ROWS;

  const buttons = (...all) => element("div", { className: "acts" }, ...all.map((each) => each || null));

  // The list is read again even after a failure, whose outcome may be unknown.
  const change = (method, path, query, notice) => call(path, query, { method }).then(() => notice).finally(() => list());

  function deleteButton(text, noun, warning, path, query = {}) {
    const title = `Delete the ${noun} ${text}`;
    return button("Delete", text, () => askAndRun({ title, warning, button: "Delete", run: () => change("DELETE", path, query, `Deleted ${text}.`) }));
  }

  function objectRow({ name, modified, size }) {
    const text = visible(name.slice(prefix.length)), from = bucket, object = pathOf(bucket, "/object");
    if (!bucket) {
      const remove = part("create") && deleteButton(name, "bucket", "The bucket must be empty. Its settings are lost, and anybody can then take its name.", pathOf(name));
      return [folderLink(name, { bucket: name }), localTime(new Date(modified)), buttons(remove)];
    }
    if (!modified) return [folderLink(text, { bucket, prefix: name }), "", "", buttons(chooser && deleteButton(text, "folder", "The folder must be empty.", object, { key: name }))];
    const download = element("a", { href: urlOf(object, { key: name }), download: "" }, text);
    const remove = chooser && deleteButton(text, "object", "It is permanently deleted, unless the bucket keeps old versions.", object, { key: name });
    return [download, bytes(size), localTime(new Date(modified)), buttons(part("share") && button("Share", text, () => share(from, name)), remove)];
  }

  function show() {
    const wanted = part("find").value, actions = element("span", { className: "vh" }, "actions");
    const found = entries.filter(({ name }) => bucket ? name !== prefix : name.startsWith(wanted));
    found.sort((one, other) => Boolean(one.modified) - Boolean(other.modified)); // folders first
    const rows = found.slice(0, shownRows).map(objectRow), heads = bucket ? ["name", "size", "modified", actions] : ["bucket", "created", actions];
    part("list").replaceChildren(rows.length ? table(bucket ? "Objects" : "Buckets", heads, rows) : "");
    const more = button("Show more", "", () => {
      shownRows += ROWS;
      if (next && shownRows > found.length) list(next);
      else show();
    });
    const count = element("span", { className: "soft" }, ` ${rows.length} of ${next ? "more than " : ""}${found.length.toLocaleString("en")}`);
    part("more").replaceChildren(...next || found.length > rows.length ? [more, count] : []);
    const none = wanted ? `No name begins with “${visible(wanted)}”.` : bucket ? "This folder is empty." : "You have no buckets.";
    status.textContent = rows.length || next ? "" : none;
  }

  async function list(after = "") { // S3 lists folders among the objects, so several pages are read before sorting.
    const own = ++turn, loaded = after ? [...entries] : [];
    try {
      for (let pages = 0; pages < PAGES_AT_ONCE && (after || !pages); pages++) {
        const page = await call(bucket ? pathOf(bucket) : "/buckets", bucket ? { prefix: prefix + part("find").value, after } : {});
        if (own !== turn) return;
        loaded.push(...page.entries);
        after = page.next;
      }
      [entries, next, keyForm.hidden] = [loaded, after, true];
      show();
    } catch (error) {
      if (own !== turn) return;
      for (const name of ["list", "more"]) part(name).replaceChildren();
      status.textContent = `Cannot list: ${error.message}.`;
      keyForm.hidden = !error.type?.endsWith(":access-key-required");
    }
  }

  function open() {
    const place = new URLSearchParams(location.hash.slice(1));
    [bucket, prefix] = [place.get("bucket") ?? "", place.get("prefix") ?? ""];
    const crumbs = bucket ? [folderLink("All buckets", { bucket: "" }), " / ", folderLink(visible(bucket), { bucket })] : [];
    let above = "";
    for (const name of prefix.split("/").slice(0, -1)) crumbs.push(" / ", folderLink(visible(name) || "(empty)", { bucket, prefix: above += `${name}/` }));
    part("path").replaceChildren(...crumbs);
    part("list").replaceChildren();
    if (chooser) part("upload").hidden = part("new-folder").hidden = !bucket;
    if (part("create")) part("create").hidden = Boolean(bucket);
    [part("find").value, shownRows] = ["", ROWS];
    list();
  }

  async function upload(file, into, key) {
    const progress = element("progress", { max: file.size || 1, value: 0, ariaLabel: `Upload of ${visible(file.name)}` });
    const state = element("span", { role: "status" }), request = new XMLHttpRequest(); // fetch reports no upload progress
    const cancel = button("Cancel", visible(file.name), () => request.abort());
    const stay = (event) => event.preventDefault();
    try {
      const { entries: there } = await call(pathOf(into), { prefix: key });
      if (there.some((entry) => entry.name === key) && !confirm(`Replace ${visible(key)} in the bucket ${into}?`)) return;
      part("uploads").append(element("li", {}, element("span", {}, visible(file.name)), progress, state, cancel));
      addEventListener("beforeunload", stay);
      await new Promise((done, failed) => {
        request.open("PUT", urlOf(pathOf(into, "/object"), { key }));
        request.upload.onprogress = (event) => { progress.value = event.loaded; };
        request.onload = () => request.status === 204 ? done() : failed(failure(request.status, request.responseText));
        request.onerror = () => failed(new Error("the connection was lost"));
        request.onabort = () => failed(new Error("cancelled"));
        request.send(file);
      });
      state.textContent = `✓ uploaded, ${bytes(file.size)}`;
    } catch (error) {
      state.textContent = `✕ ${error.message}`;
      if (!state.isConnected) part("uploads").append(element("li", {}, element("span", {}, visible(file.name)), state));
    } finally {
      removeEventListener("beforeunload", stay);
      progress.remove();
      cancel.remove();
    }
  }

  function share(from, key) {
    const { seconds, url } = dialog.querySelector("form").elements, said = part("share");
    dialog.querySelector("h2").textContent = `Share ${visible(key)}`;
    seconds.onchange = async () => {
      const asked = seconds.value;
      [url.value, said.textContent] = ["", ""];
      try {
        const answer = await call(pathOf(from, "/link"), { key, seconds: asked }, { method: "POST" });
        if (asked !== seconds.value) return;
        url.value = answer.url;
        url.select();
      } catch (error) {
        said.textContent = `✕ ${error.message}`;
      }
    };
    part("copy").onclick = async () => {
      url.select();
      const copied = await navigator.clipboard?.writeText(url.value).then(() => true, () => false);
      said.textContent = copied ? "The link was copied." : "Press Ctrl+C to copy the link.";
    };
    dialog.showModal();
    seconds.onchange();
  }

  if (part("create")?.dataset.help) {
    part("create").onclick = () => askAndRun({ title: "Create a bucket", button: "Create bucket", label: "Name", help: part("create").dataset.help,
      run: (name) => change("PUT", pathOf(name), {}, `Created the bucket ${name}.`) });
  }
  part("new-folder")?.addEventListener("click", () => {
    const path = pathOf(bucket, "/object"), above = prefix;
    askAndRun({ title: "Create a folder", button: "Create folder", label: "Name", run: async (name) => {
      const key = `${above}${name.replace(/\/+$/, "")}/`;
      if (key === `${above}/`) throw new Error("Name must have a character other than a slash");
      if ((await call(path.replace(/\/object$/, ""), { prefix: key })).entries.length) throw new Error(`The folder ${visible(name)} already exists`);
      return change("PUT", path, { key }, `Created the folder ${visible(name)}.`);
    } });
  });
  part("find").addEventListener("input", () => { shownRows = ROWS; list(); });
  document.addEventListener("request-done", () => list(), { signal });
  part("upload")?.addEventListener("click", () => chooser.click());
  chooser?.addEventListener("change", async () => {
    const files = [...chooser.files], into = bucket, folder = prefix;
    chooser.value = "";
    for (const file of files) {
      await upload(file, into, folder + file.name);
      await list();
    }
  });
  keyForm.addEventListener("submit", async (event) => {
    event.preventDefault();
    const body = JSON.stringify(Object.fromEntries(new FormData(keyForm)));
    try {
      await call("/bucket-key", {}, { method: "POST", headers: { "Content-Type": "application/json" }, body });
      keyForm.reset();
      list();
    } catch (error) {
      status.textContent = `The key was refused: ${error.message}.`;
    }
  });
  addEventListener("hashchange", open, { signal });
  open();
}
