// node --import tsx cable_app.mjs JWT_SECRET BROADCAST_KEY: an AnyCable application that prints its calls.
import { createServer } from "node:http";
import { createInterface } from "node:readline";
import { text } from "node:stream/consumers";
import * as library from "@anycable/serverless-js";

const { Application, Channel, broadcaster, handler, identificator } = library.default ?? library;
const [jwtSecret, broadcastKey] = process.argv.slice(2);
const print = (event, value = null) => console.log(JSON.stringify([event, value]));

class Chat extends Channel {
  async subscribed(handle, { room }) {
    if (!room) return handle.reject();
    handle.state = { count: 0 };
    handle.streamFrom(`chat/${room}`);
  }

  async count(handle) {
    handle.transmit({ user: handle.identifiers.user, count: ++handle.state.count });
  }
}

class App extends Application {
  async connect(handle) {
    const user = handle.env.headers.cookie?.split("=")[1];
    if (user) handle.identifiedBy({ user });
    else handle.reject();
  }
}

const app = new App();
app.registerChannel("Chat", new Chat());
const server = createServer(async (incoming, outgoing) => {
  const { url, method, headers } = incoming;
  const body = await text(incoming);
  print("call", JSON.parse(body).command ?? url.split("/").pop());
  const request = new Request(`http://127.0.0.1${url}`, { method, headers, body });
  outgoing.end(JSON.stringify(await handler(request, app)));
});
print("token", await identificator(jwtSecret, "1h").generateToken({ user: "grace" }));
server.listen(0, "127.0.0.1", () => print("port", server.address().port));

for await (const line of createInterface({ input: process.stdin })) {
  const [url, stream, data] = JSON.parse(line);
  await broadcaster(url, broadcastKey)(stream, data);
  print("sent");
}
process.exit();
