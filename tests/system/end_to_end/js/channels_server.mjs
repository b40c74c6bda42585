// Runs the npm package's own server on a free loopback port, without its log line for each message.
import { Server } from "node:net";
import { ConnectionBroker } from "@sitnikov/connection-broker";

// The package has no option for the address and would listen on every interface.
const listen = Server.prototype.listen;
Server.prototype.listen = function () {
  return listen.call(this, 0, "127.0.0.1", () => {
    process.stdout.write(`channels at ws://127.0.0.1:${this.address().port}\n`);
  });
};
console.log = () => {};
new ConnectionBroker(0);
