import Redis from "ioredis";
import { ca, hasTimeouts, password, produce, record, sentinels } from "./application.mjs";

const timeouts = { failoverDetector: true, socketTimeout: 3000, connectTimeout: 1000, sentinelCommandTimeout: 1000 };
const client = new Redis({
  sentinels,
  name: "mymaster",
  username: "shop",
  password,
  tls: { ca },
  sentinelTLS: { ca },
  enableTLSForSentinelMode: true,
  ...(hasTimeouts ? timeouts : {}),
});
// These events fail no command.
client.on("error", (error) => console.error(error.message));

await produce((number) => client.rpush("ioredis", number));
for (const stored of await client.lrange("ioredis", 0, -1)) record("done", stored);
process.exit(0);
