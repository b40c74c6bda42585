// Usage: node channels_load.mjs URL npm|raw PAIRS WINDOW TOTAL
// Prints round trips per second; see benchmarks/channels.py.
import assert from "node:assert/strict";
import { BrokerClient } from "@sitnikov/connection-broker/client";
import { Sender } from "ws";

const [url, driver] = process.argv.slice(2);
const [pairs, window, total] = process.argv.slice(4).map(Number);
const text = "x".repeat(64);
const channels = [];
for (let pair = 0; pair < pairs; pair++) {
  const [caller, echo] = ["caller", "echo"].map((role) => new BrokerClient(url, role));
  await caller.connect();
  await echo.connect();
  echo.onIncomingChannel = (channel) => (channel.onMessage = (payload) => channel.send(payload));
  const channel = await caller.openChannel(echo.getMyId());
  await echo.listByRole("none"); // by now it has seen the channel
  channels.push({ caller, echo, channel });
}

// Takes over a client's socket. Calls onMessages(count) for each read, and returns send(count).
function takeOver(client, channel, onMessages) {
  const socket = client.ws._socket;
  const request = { channelId: channel.getChannelId(), payload: { number: 1000, text }, type: "message", id: 1000 };
  const options = { fin: true, mask: true, opcode: 1 };
  const frame = Buffer.concat(Sender.frame(Buffer.from(JSON.stringify(request)), options));
  const frames = Buffer.concat(Array(window).fill(frame));
  let rest = "";
  socket.removeAllListeners("data");
  socket.on("data", (data) => {
    const parts = (rest + data.toString("latin1")).split(text);
    rest = parts.pop();
    if (parts.length) onMessages(parts.length);
  });
  return (count) => count && socket.write(frames.subarray(0, count * frame.length));
}

function runRaw({ caller, echo, channel }, count) {
  return new Promise((resolve) => {
    let sent = Math.min(window, count);
    let received = 0;
    const answer = takeOver(echo, channel, (messages) => answer(messages));
    const send = takeOver(caller, channel, (messages) => {
      const more = Math.min(messages, count - sent);
      send(more);
      sent += more;
      received += messages;
      if (received === count) resolve();
    });
    send(sent);
  });
}

function runNpm({ channel }, count) {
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

const run = { raw: runRaw, npm: runNpm }[driver];
const start = performance.now();
await Promise.all(channels.map((channel) => run(channel, total / pairs)));
process.stdout.write(`${(total * 1000) / (performance.now() - start)}\n`, () => process.exit(0));
