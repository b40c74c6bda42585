// Usage: node channels_load.mjs URL PAIRS WINDOW TOTAL. Prints round trips per second; see benchmarks/channels.py.
import assert from "node:assert/strict";
import { BrokerClient } from "@sitnikov/connection-broker/client";

const url = process.argv[2];
const [pairs, window, total] = process.argv.slice(3).map(Number);
const text = "x".repeat(64);
const channels = [];
for (let pair = 0; pair < pairs; pair++) {
  const [caller, echo] = ["caller", "echo"].map((role) => new BrokerClient(url, role));
  await caller.connect();
  await echo.connect();
  echo.onIncomingChannel = (channel) => (channel.onMessage = (payload) => channel.send(payload));
  channels.push(await caller.openChannel(echo.getMyId()));
}

function run(channel, count) {
  return new Promise((resolve) => {
    let sent = 0;
    let received = 0;
    const send = () => sent < count && channel.send({ number: sent++, text });
    channel.onMessage = (payload) => {
      assert.equal(payload.number, received++);
      if (received === count) resolve();
      else send();
    };
    for (let slot = 0; slot < window; slot++) send();
  });
}

const start = performance.now();
await Promise.all(channels.map((channel) => run(channel, total / pairs)));
process.stdout.write(`${(total * 1000) / (performance.now() - start)}\n`, () => process.exit(0));
