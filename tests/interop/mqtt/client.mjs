// Publishes the lines of its input with MQTT.js, and prints the messages that it receives.
//
//     node client.mjs URL NAME QOS VERSION
import { createInterface } from "node:readline";
import mqtt from "mqtt";

const [url, clientId] = process.argv.slice(2);
const [qos, protocolVersion] = process.argv.slice(4).map(Number);
const properties = { sessionExpiryInterval: 3600 };
const client = mqtt.connect(url, { clientId, protocolVersion, clean: false, reconnectPeriod: 200, properties });
// The connection fails whenever a server is killed, and the client then reconnects.
client.on("error", () => {});
client.on("message", (_, payload) => console.log(payload.toString()));
client.subscribe(`qos${qos}/#`, { qos });
for await (const line of createInterface({ input: process.stdin })) {
    client.publish(`qos${qos}/${clientId}`, line, { qos });
}
