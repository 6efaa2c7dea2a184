// Two servers share rooms through the adapter.
import assert from "node:assert";
import { once } from "node:events";
import { createServer } from "node:http";
import { createAdapter } from "@socket.io/redis-adapter";
import { Redis } from "ioredis";
import { Server } from "socket.io";
import { io } from "socket.io-client";
import { plain, report, url } from "./jobs.mjs";

async function start() {
  const [publisher, subscriber] = [0, 1].map(() => new Redis(url).on("error", report));
  const http = createServer().listen(0, "127.0.0.1");
  await once(http, "listening");
  const server = new Server(http, { adapter: createAdapter(publisher, subscriber) });
  server.on("connection", (socket) => socket.join("room"));
  // The reply follows the confirmations of the adapter's subscriptions.
  await subscriber.ping();
  return { server, port: http.address().port };
}

const [one, other] = [await start(), await start()];
const client = io(`http://127.0.0.1:${other.port}`);
await once(client, "connect");
const received = [];
await new Promise((resolve) => {
  client.on("chat", (name) => received.push(name) === plain.length && resolve());
  for (const name of plain) one.server.to("room").emit("chat", name);
});
assert.deepEqual(received, plain);
assert.equal((await one.server.in("room").fetchSockets()).length, 1);
process.exit(0);
