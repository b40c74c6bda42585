// node cable_client.mjs LIBRARY URL PARAMS: subscribes, prints events and runs commands, as JSON lines.
import { createInterface } from "node:readline";
import WebSocket from "ws";

const [library, url, text] = process.argv.slice(2);
const params = JSON.parse(text);
const print = (event, value = null) => console.log(JSON.stringify([event, value]));

async function rails() {
  globalThis.addEventListener = globalThis.removeEventListener = () => {};
  globalThis.document = { visibilityState: "visible" };
  const { adapters, createConsumer } = (await import("@rails/actioncable")).default;
  adapters.WebSocket = WebSocket;
  createConsumer(url).subscriptions.create(params, {
    connected: () => print("subscribed"),
    disconnected: () => print("disconnect"),
    received: (message) => print("message", message),
  });
}

async function anycable() {
  const { ActionCableProtocol, createCable } = await import("@anycable/core");
  const cable = createCable(url, {
    websocketImplementation: WebSocket,
    // One event for each turn, as in a browser; see docs/messaging/cable.md.
    websocketOptions: { headers: { cookie: "user=ada" }, allowSynchronousEvents: false },
    protocol: library === "plain" ? "actioncable-v1-json" : "actioncable-v1-ext-json",
    protocolOptions: { pongs: true, disableSessionRecovery: library === "forgetful" },
    reconnectStrategy: () => 30,
  });
  // Version 1.1.7 gives up a channel if the socket is cut during its subscribe; see docs/messaging/cable.md.
  const reset = cable.protocol.reset;
  cable.protocol.reset = function (error) {
    if (library !== "unpatched") ActionCableProtocol.prototype.reset.call(this, error);
    reset.call(this, error);
  };
  cable.on("connect", (event) => print("connect", Boolean(event.restored)));
  cable.on("disconnect", () => print("disconnect"));
  const { channel: name, ...rest } = params;
  const channel = cable.subscribeTo(name, rest);
  channel.on("connect", () => print("subscribed"));
  channel.on("message", (message) => print("message", message));
  channel.on("presence", (event) => print("presence", event));
  channel.on("info", (event) => print(event.type));
  return {
    perform: (action) => channel.perform(action, {}),
    reconnect: async (name, value) => {
      cable.disconnect();
      await new Promise((resolve) => setTimeout(resolve, 100));
      cable.transport.setParam(name, value);
      await cable.connect();
    },
    whisper: (data) => channel.whisper(data),
    join: (id, info) => channel.presence.join(id, info),
    members: async () => print("members", await channel.presence.info()),
  };
}

const commands = await (library === "rails" ? rails() : anycable());
for await (const line of createInterface({ input: process.stdin })) {
  const [name, ...values] = JSON.parse(line);
  await commands[name](...values);
}
process.exit();
