// `node login.mjs URL USER PASSWORD...` prints the CONNACK code that MQTT.js gets for each password.

import mqtt from "mqtt";

const [url, username, ...passwords] = process.argv.slice(2);
for (const password of passwords) {
  try {
    const client = await mqtt.connectAsync(url, { username, password, protocolVersion: 5, reconnectPeriod: 0 });
    await client.endAsync();
    console.log(0);
  } catch (error) {
    console.log(error.code);
  }
}
