// Usage: node channels_failures.mjs URL. Prints which calls of the unmodified npm client succeed.
import { BrokerClient, Channel } from "@sitnikov/connection-broker/client";

const connect = async (role) => {
  const client = new BrokerClient(process.argv[2], role);
  await client.connect();
  return client;
};
const succeeds = (call) => call.then(() => true, () => false);
const [sender, recipient] = [await connect("sender"), await connect("recipient")];
const arrived = [];
recipient.onIncomingChannel = (channel) => (channel.onMessage = ([number]) => arrived.push(number));
const channel = await sender.openChannel(recipient.getMyId());

recipient.ws.pause();
const numbers = [...Array(100).keys()];
const sends = Promise.all(numbers.map((number) => succeeds(channel.send([number, "x".repeat(500_000)]))));
const calls = {
  "missing peer": sender.openChannel("nobody"),
  "no peer": sender.openChannel(undefined),
  "missing channel": new Channel(sender, "nothing", "").send(1),
  "forbidden role": connect("forbidden"),
  "allowed list": sender.listByRole("recipient"),
};
const results = await Promise.all(Object.values(calls).map(succeeds));
const isSent = await sends;
recipient.ws.resume();
while (!(await succeeds(recipient.listByRole("sender")))); // the answer follows the messages
console.log(
  JSON.stringify({
    succeeded: Object.keys(calls).filter((_, index) => results[index]),
    sent: numbers.filter((number) => isSent[number]),
    arrived,
  }),
);
process.exit();
