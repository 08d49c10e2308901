// The npm package etcd3 against a cluster. Usage: node etcd3.js HOST:PORT...; prints the name of each check that passed.
"use strict";

const assert = require("node:assert");
const { once } = require("node:events");
const { Etcd3, EtcdLockFailedError } = require("etcd3");

const hosts = process.argv.slice(2).map((address) => `http://${address}`);
const client = new Etcd3({ hosts });
const other = new Etcd3({ hosts: [...hosts].reverse() });

const checks = {
  async watches() {
    const watcher = await client.watch().prefix("js/watched/").withPreviousKV().create();
    const events = [];
    const seen = new Promise((resolve) => {
      watcher.on("put", (kv) => events.push(`put ${kv.key} ${kv.value}`));
      watcher.on("delete", (kv, previous) => resolve(events.push(`delete ${kv.key}, was ${previous.value}`)));
    });
    await other.put("js/watched/a").value("1");
    await other.put("js/watched/a").value("2");
    await other.delete().key("js/watched/a");
    await seen;
    assert.deepStrictEqual(events, ["put js/watched/a 1", "put js/watched/a 2", "delete js/watched/a, was 2"]);
    await watcher.cancel();
  },
  async old_revisions_are_watched() {
    const first = Number((await client.put("js/old").value("1")).header.revision);
    await client.put("js/old").value("2");
    const watcher = await client.watch().key("js/old").startRevision(String(first)).create();
    const [kv] = await once(watcher, "put");
    assert.strictEqual(Number(kv.mod_revision), first);
    await watcher.cancel();
  },
  async leases() {
    const lease = client.lease(6);
    await lease.put("js/alive").value("here");
    await once(lease, "keepaliveSucceeded");
    const lost = once(lease, "lost");
    await other.leaseClient.leaseRevoke({ ID: await lease.grant() });
    assert.strictEqual(await other.get("js/alive"), null);
    await lost;
  },
  async locks() {
    const lock = client.lock("js/lock").ttl(60);
    await lock.acquire();
    await assert.rejects(other.lock("js/lock").acquire(), EtcdLockFailedError);
    await lock.release();
    assert.strictEqual(await other.lock("js/lock").do(() => "done"), "done");
  },
  async elections() {
    const [one, two] = [client, other].map((each) => each.election("js", 60));
    const first = one.campaign("first");
    await first.wait();
    const observer = await two.observe();
    if (observer.leader() !== "first") await once(observer, "change");
    await first.proclaim("renamed");
    while (observer.leader() !== "renamed") await once(observer, "change");
    const second = two.campaign("second");
    const elected = once(second, "elected");
    await second.getCampaignKey();
    await first.resign();
    await elected;
    while (observer.leader() !== "second") await once(observer, "change");
    await observer.cancel();
    await second.resign();
  },
  async transactions() {
    const done = await client.if("js/new", "Create", "==", 0).then(client.put("js/new").value("1")).commit();
    assert.ok(done.succeeded);
    assert.strictEqual(await client.get("js/new").string(), "1");
    const stm = await client.stm().transact((tx) => tx.get("js/new").then((value) => tx.put("js/new").value(value + "2")));
    assert.ok(stm);
    assert.strictEqual(await client.get("js/new").string(), "12");
  },
};

async function main() {
  for (const [name, check] of Object.entries(checks)) {
    await check();
    console.log(name);
  }
  client.close();
  other.close();
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
