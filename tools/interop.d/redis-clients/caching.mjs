// node-redis serves counters from its client-side cache, while another client increments them and a
// server is killed. No value may be stale for more than a second.
//
//   node caching.mjs PORT FILE    runs until FILE exists, and for some more rounds

import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { BasicClientSideCache, createClient } from "redis";

const STALE_MS_MAX = 1000;
const ROUNDS_AFTER_KILL = 20;
const KEYS = Array.from({ length: 32 }, (_, index) => `cached:${index}`);

const [port, killed] = process.argv.slice(2);
const socket = { host: "127.0.0.1", port: Number(port) };
const cache = new BasicClientSideCache();
const reader = await createClient({ socket, RESP: 3, clientSideCache: cache }).connect();
const writer = await createClient({ socket }).connect();

let staleMs = 0;

async function count(key) {
  for (let left = ROUNDS_AFTER_KILL; left > 0; left -= existsSync(killed) ? 1 : 0) {
    const before = await reader.get(key);
    assert.equal(await reader.get(key), before);
    const written = await writer.incr(key);
    const writtenAt = performance.now();
    for (;;) {
      // The pause lets the client read the invalidations that have arrived.
      const age = performance.now() - writtenAt;
      await sleep(10);
      if (Number(await reader.get(key)) === written) break;
      assert.ok(age <= STALE_MS_MAX, `${key} is stale after ${age} ms`);
      staleMs = Math.max(staleMs, age);
    }
  }
}

await Promise.all(KEYS.map(count));
const { hitCount } = cache.stats();
assert.ok(hitCount > 0, "the cache was not used");
console.log(`node-redis: ${hitCount} cache hits, stale for at most ${Math.ceil(staleMs)} ms`);
await Promise.all([reader.close(), writer.close()]);
