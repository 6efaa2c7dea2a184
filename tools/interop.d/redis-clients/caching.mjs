#!/usr/bin/env node
// node-redis serves counters from its client-side cache, while a process behind the other sidecar
// increments them. No value may be stale for more than a second.
//
//   tools/chaos --sidecar-client caching.mjs

import assert from "node:assert/strict";
import { appendFileSync, existsSync, readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { BasicClientSideCache, createClient } from "redis";

const STALE_MS_MAX = 1000;
const KEYS = 8;
const WRITE_INTERVAL_MS = 400;

const [port, own, directory] = process.argv.slice(2);
const other = 3 - Number(own);
const socket = { host: "127.0.0.1", port: Number(port), reconnectStrategy: 100 };
const cache = new BasicClientSideCache();
const connect = (options) => createClient({ socket, ...options }).on("error", () => {}).connect();
const [reader, writer] = await Promise.all([connect({ RESP: 3, clientSideCache: cache }), connect()]);

const isRunning = () => !existsSync(`${directory}/healed`);
const keyOf = (sidecar, index) => `~app/cached-${sidecar}-${index}`;
// Each line has the value and the time of an acknowledged increment.
const journalOf = (sidecar, index) => `${directory}/cached-${sidecar}-${index}`;

function unavailable(error) {
  assert.match(error.message, /^(TRYAGAIN|UNCERTAIN)/);
}

async function write(index) {
  while (isRunning()) {
    const value = await writer.incr(keyOf(own, index)).catch(unavailable);
    if (value) appendFileSync(journalOf(own, index), `${value} ${Date.now()}\n`);
    await sleep(WRITE_INTERVAL_MS);
  }
}

let [staleMs, changes] = [0, 0];

async function read(index) {
  for (let previous = 0; isRunning(); ) {
    const lines = readFileSync(journalOf(other, index), { encoding: "utf8", flag: "a+" }).split("\n").slice(0, -1);
    const startedAt = Date.now();
    // The pause lets the client read the invalidations that have arrived.
    await sleep(25);
    const value = await reader.get(keyOf(other, index)).then(Number, unavailable);
    if (value === undefined) continue;
    const missed = lines.map((line) => line.split(" ").map(Number)).find(([written]) => written > value);
    staleMs = Math.max(staleMs, missed ? startedAt - missed[1] : 0);
    assert.ok(staleMs <= STALE_MS_MAX, `${keyOf(other, index)} is stale after ${staleMs} ms`);
    [changes, previous] = [changes + (value !== previous), value];
  }
}

await Promise.all([...Array(KEYS).keys()].flatMap((index) => [write(index), read(index)]));
const { hitCount } = cache.stats();
assert.ok(hitCount > 0 && changes > 0, "the cache was not used");
console.log(`node-redis: ${hitCount} cache hits, ${changes} changes, stale for at most ${staleMs} ms`);
await Promise.all([reader.close(), writer.close()]);
