// node-redis, ioredis, Redlock and a rate limiter. Argument: the sidecar's port.
import assert from "node:assert/strict";
import { createClient } from "redis";
import Redis from "ioredis";
import { RateLimiterRedis } from "rate-limiter-flexible";
import redlock from "redlock";

const port = Number(process.argv[2]);

for (const RESP of [2, 3]) {
  const client = await createClient({ socket: { port }, RESP }).connect();
  assert.equal(await client.set("greeting", "hello", { EX: 60 }), "OK");
  assert.equal(await client.get("greeting"), "hello");
  assert.equal(await client.get("absent"), null);
  assert.deepEqual(await Promise.all([client.del("n"), client.incr("n"), client.incr("n")]).then((it) => it.slice(1)), [1, 2]);
  assert.deepEqual(await client.multi().set("n", "1").incr("n").set("m", "1").exec(), ["OK", 2, "OK"]);
  client.destroy();
}

const io = new Redis({ port, protocol: 2 });
assert.equal(await io.set("greeting", "hello", "PX", 60000), "OK");
assert.deepEqual(await io.mget("greeting", "absent"), ["hello", null]);
const replies = await io.pipeline().set("a", 1).incr("a").get("a").exec();
assert.deepEqual(replies.map(([, reply]) => reply), ["OK", 2, "2"]);

const Redlock = redlock.default ?? redlock;
const locks = new Redlock([io], { retryCount: 0 });
let lock = await locks.acquire(["resource", "other"], 5000);
await assert.rejects(locks.acquire(["other"], 5000));
lock = await lock.extend(5000);
await lock.release();

const limiter = new RateLimiterRedis({ storeClient: io, points: 3, duration: 60 });
const name = `user-${Date.now()}`;
for (let count = 0; count < 3; count += 1) await limiter.consume(name);
await assert.rejects(limiter.consume(name));
io.disconnect();
console.log("node-redis, ioredis, redlock, rate-limiter-flexible");
