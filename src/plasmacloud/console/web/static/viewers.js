// Starts the terminals, screens, graphs and bucket browsers of a page. A library is loaded only where it is used.

const WIDGETS = {
  ".viewer > .serial": () => import("./terminal.js"),
  ".viewer > .screen": () => import("./screen.js"),
  ".graphs": () => import("./graphs.js"),
  ".audit-log": () => import("./audit_log.js"),
  ".buckets": () => import("./buckets.js"),
  ".vm-backups": () => import("./vm_backups.js"),
  ".vm-cloud-init": () => import("./vm_cloud_init.js"),
  ".vm-waits": () => import("./vm_waits.js"),
  ".query": () => import("./query_box.js"),
};
const running = new Map(); // each element's AbortController, which stops its widget

function update() {
  for (const [element, stop] of running) {
    if (!element.isConnected) {
      stop.abort();
      running.delete(element);
    }
  }
  for (const [selector, load] of Object.entries(WIDGETS)) {
    for (const element of document.querySelectorAll(selector)) {
      if (running.has(element)) continue;
      const stop = new AbortController();
      running.set(element, stop);
      load().then((widget) => stop.signal.aborted || widget.start(element, stop.signal));
    }
  }
}

update();
document.addEventListener("part-shown", update);
