// Fills in a VM's cloud-init tab.

import { call, element, table, visible } from "./widgets.js";

export async function start(panel) {
  const vm = panel.dataset.vm, path = `/v1/vms/${encodeURIComponent(vm)}`;
  const show = (selector, content) => panel.querySelector(selector)?.replaceChildren(content);
  const note = (text) => element("span", { className: "soft" }, text);
  const edit = panel.querySelector('[data-form="vm user-data set"]');
  const removeButton = (key) => {
    const button = element("button", { type: "button", className: "risky" }, "Remove");
    Object.assign(button.dataset, { form: "vm key remove", values: JSON.stringify({ vm, key: key.fingerprint }) });
    return element("div", { className: "acts" }, edit && button);
  };
  if (edit) edit.disabled = true; // An empty form would erase the user data.
  try {
    const [login, { user_data }] = await Promise.all([call(`${path}/login`), panel.dataset.digest ? call(`${path}/cloud-init`) : { user_data: "" }]);
    const rows = login.ssh_keys.map((key) => [visible(key.comment) || "–", key.type, key.fingerprint, removeButton(key)]);
    show(".user", visible(login.user ?? "as in the image, such as debian or ubuntu"));
    show(".password", login.has_password ? "set" : "none");
    show(".ssh-keys", rows.length ? table("SSH keys", ["comment", "type", "fingerprint", "actions"], rows) : note("Add a public key to log in over SSH."));
    show("pre", user_data || note("none"));
    if (!login.has_password) panel.querySelector('[data-form="vm password remove"]')?.remove();
    if (edit) [edit.dataset.values, edit.disabled] = [JSON.stringify({ vm, user_data }), false];
  } catch (error) {
    show(".ssh-keys", note(`The cloud-init data cannot be read: ${error.message}.`));
  }
}
