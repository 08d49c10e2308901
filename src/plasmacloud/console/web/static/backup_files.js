// The browser of the files in one backup. A link downloads a file, or a directory as a tar archive.

import { bytes, call, element, table, tableRow, urlOf, visible } from "./widgets.js";

const WAITING = "Loading… The first listing starts a small VM that reads the backup, which may take a minute.";
const button = (text, onclick) => element("button", { type: "button", onclick }, text);

export function browse(section, backup) {
  const route = `/v1/vms/${encodeURIComponent(backup.vm)}/backups/${encodeURIComponent(backup.name)}/files`;
  const query = (names) => ({ path: `/${names.join("/")}`, destination: backup.destination });
  const [crumbs, list, more] = [element("div", { className: "acts" }), element("div"), element("div")];
  const status = element("p", { role: "status", className: "soft" });
  const title = element("h2", { tabIndex: -1 }, `Files in ${visible(backup.name)}`);
  let turn = 0;

  function row(directory, entry) {
    const names = [...directory, entry.name], name = visible(entry.name);
    const link = (text, ariaLabel) => element("a", { href: urlOf(`${route}/content`, query(names)), download: "", ariaLabel }, text);
    const first = { directory: () => button(`${name}/`, () => open(names)), file: () => link(name, null) }[entry.kind];
    const note = entry.problem || entry.file_system || (entry.link && `link to ${entry.link}`);
    return [first?.() ?? name, entry.kind === "file" || !directory.length ? bytes(entry.size_bytes) : "",
      entry.modified_s > 0 && entry.modified_s < 2 ** 37 ? localTime(new Date(entry.modified_s * 1000)) : "", visible(note),
      entry.kind === "directory" ? link("Download as tar", `Download as tar: ${name}`) : ""];
  }

  async function load(names, after = "") {
    const own = ++turn;
    status.textContent = WAITING;
    more.replaceChildren();
    try {
      const page = await call(route, { ...query(names), after });
      if (own !== turn) return;
      const rows = page.entries.map((entry) => row(names, entry));
      const heads = ["name", "size", "modified", "note", element("span", { className: "vh" }, "actions")];
      if (after) list.querySelector("tbody").append(...rows.map(tableRow));
      else list.replaceChildren(rows.length ? table("Files", heads, rows) : "");
      if (page.more) more.append(button("Show more", () => load(names, page.entries.at(-1).name)));
      status.textContent = rows.length || after ? "" : "This directory is empty.";
    } catch (error) {
      if (own === turn) status.textContent = `The files cannot be listed: ${error.message}.`;
    }
  }

  function open(names) {
    crumbs.replaceChildren(button("File systems", () => open([])),
      ...names.map((name, depth) => button(visible(name), () => open(names.slice(0, depth + 1)))));
    list.replaceChildren();
    title.focus();
    load(names);
  }

  section.replaceChildren(title, crumbs, status, list, more);
  open([]);
}
