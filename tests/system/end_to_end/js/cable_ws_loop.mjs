// The baseline of benchmarks/cable.py: each POSTed publication is encoded once and sent to every client.
import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { WebSocketServer } from "ws";

let identifier;
const server = createServer(async (request, response) => {
  for (const { data } of await json(request)) {
    const frame = Buffer.from(JSON.stringify({ identifier, message: data }));
    for (const client of sockets.clients) client.send(frame, { binary: false });
  }
  response.writeHead(201).end();
});
const sockets = new WebSocketServer({ server });
sockets.on("connection", (client) => {
  client.on("error", () => {});
  client.on("message", (command) => {
    ({ identifier } = JSON.parse(command));
    client.send(JSON.stringify({ type: "confirm_subscription", identifier }));
  });
});
server.listen(0, "127.0.0.1", () => console.log(`cable at ws://127.0.0.1:${server.address().port}/cable`));
