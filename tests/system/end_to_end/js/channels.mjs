// Usage: node channels.mjs URL. Checks a broker with the unmodified npm client.
import assert from "node:assert/strict";
import { BrokerClient, Channel } from "@sitnikov/connection-broker/client";

const event = (target, name) => new Promise((resolve) => (target[name] = resolve));
const clients = ["caller", "worker", "worker"].map((role) => new BrokerClient(process.argv[2], role));
for (const client of clients) await client.connect();
const [caller, worker, third] = clients;
assert.deepEqual(await caller.listByRole("worker"), [worker.getMyId(), third.getMyId()]);

const open = () => Promise.all([caller.openChannel(worker.getMyId()), event(worker, "onIncomingChannel")]);
const [near, far] = await open();
assert.equal(far.getPeerId(), caller.getMyId());

const payloads = [null, undefined, false, -1.5, "", "é😀\ud800", [], { a: [{}] }, ...Array(200).keys()];
for (const [from, to] of [[near, far], [far, near]]) {
  const received = [];
  const complete = new Promise((resolve) => {
    to.onMessage = (payload) => received.push(payload) === payloads.length && resolve();
  });
  await Promise.all([complete, ...payloads.map((payload) => from.send(payload))]);
  assert.deepEqual(received, payloads);
}

await assert.rejects(caller.openChannel("nobody"), /Target connection not found/);
await assert.rejects(new Channel(third, near.getChannelId(), "").send(1), /Not authorized for this channel/);
near.close();
await event(far, "onClosed");
await assert.rejects(far.send(1), /Channel not found/);

const [second] = await open();
worker.ws.terminate();
await event(second, "onClosed");
assert.deepEqual(await caller.listByRole("worker"), [third.getMyId()]);
for (const client of clients) client.disconnect();
console.log("passed");
