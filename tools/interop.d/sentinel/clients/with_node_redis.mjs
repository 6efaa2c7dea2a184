import { createSentinel } from "@redis/client";
import { ca, hasTimeouts, password, produce, record, sentinels } from "./application.mjs";

// `socketTimeout` also closes an idle connection, so the Sentinel's subscriber needs `pingInterval`.
const timeouts = hasTimeouts ? { connectTimeout: 1000, socketTimeout: 3000 } : {};
const options = { socket: { tls: true, ca, ...timeouts } };
const client = createSentinel({
  name: "mymaster",
  sentinelRootNodes: sentinels,
  sentinelClientOptions: hasTimeouts ? { ...options, pingInterval: 1000 } : options,
  nodeClientOptions: { ...options, username: "shop", password },
});
// These events fail no command.
client.on("error", (error) => console.error(String(error)));
await client.connect();

await produce((number) => client.rPush("node-redis", number));
for (const stored of await client.lRange("node-redis", 0, -1)) record("done", stored);
process.exit(0);
