// The bucket browser. The open folder is kept in the URL's fragment, so links and the Back button work.

import { bytes, call, element, failure, table, tableRow, urlOf, visible } from "./widgets.js";

const folderLink = (text, place) => element("a", { href: `#${new URLSearchParams(place)}` }, text);
const pathOf = (bucket, rest = "") => `/buckets/${encodeURIComponent(bucket)}${rest}`;

function button(text, label, onclick) {
  return element("button", { type: "button", ariaLabel: `${text} ${label}`.trim(), onclick }, text);
}

export function start(section, signal) {
  const part = (name) => section.querySelector(`[data-part=${name}]`);
  const status = part("status"), chooser = part("chooser"), keyForm = part("key"), dialog = part("link");
  let bucket = "", prefix = "", turn = 0;

  function objectRow({ name, modified, size }) {
    const text = visible(name.slice(prefix.length));
    if (!bucket) return [folderLink(name, { bucket: name }), localTime(new Date(modified))];
    if (!modified) return [folderLink(text, { bucket, prefix: name }), "", "", ""];
    const download = element("a", { href: urlOf(pathOf(bucket, "/object"), { key: name }), download: "" }, text), from = bucket;
    return [download, bytes(size), localTime(new Date(modified)), part("share") ? button("Share", text, () => share(from, name)) : ""];
  }

  async function list(after = "") {
    const own = ++turn;
    try {
      const page = await call(bucket ? pathOf(bucket) : "/buckets", bucket ? { prefix, after } : {});
      if (own !== turn) return;
      const rows = page.entries.filter((entry) => !bucket || entry.name !== prefix).map(objectRow);
      const heads = bucket ? ["name", "size", "modified", element("span", { className: "vh" }, "actions")] : ["bucket", "created"];
      if (after) part("list").querySelector("tbody").append(...rows.map(tableRow));
      else part("list").replaceChildren(rows.length || page.next ? table(bucket ? "Objects" : "Buckets", heads, rows) : "");
      part("more").replaceChildren(page.next ? button("Show more", "", () => list(page.next)) : "");
      const none = bucket ? "This folder is empty." : "You have no buckets. Create one with an S3 client: aws s3 mb s3://NAME";
      status.textContent = rows.length || after ? "" : none;
      keyForm.hidden = true;
    } catch (error) {
      if (own !== turn) return;
      if (!after) for (const name of ["list", "more"]) part(name).replaceChildren();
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
    if (chooser) part("upload").hidden = !bucket;
    list();
  }

  async function upload(file, into, key) {
    const progress = element("progress", { max: file.size || 1, value: 0, ariaLabel: `Upload of ${visible(file.name)}` });
    const state = element("span", { role: "status" }), request = new XMLHttpRequest(); // fetch reports no upload progress
    const cancel = button("Cancel", visible(file.name), () => request.abort());
    const stay = (event) => event.preventDefault();
    try {
      const { entries } = await call(pathOf(into), { prefix: key });
      if (entries.some((entry) => entry.name === key) && !confirm(`Replace ${visible(key)} in the bucket ${into}?`)) return;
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
