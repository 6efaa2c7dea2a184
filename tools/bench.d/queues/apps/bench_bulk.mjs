// node bench_bulk.mjs URL JOBS OPERATION: one of BullMQ's operations on many jobs. Prints its seconds.
import { Queue } from "bullmq";

const [url, jobs, operation] = process.argv.slice(2);
const BATCH = 1000;
const queue = new Queue("bench", { connection: { url } });
const operations = {
  async addBulk() {
    for (let added = 0; added < Number(jobs); added += BATCH) {
      await queue.addBulk(Array.from({ length: BATCH }, (_, number) => ({ name: "work", data: { number } })));
    }
  },
  drain: () => queue.drain(),
  clean: () => queue.clean(0, 0, "wait"),
  obliterate: () => queue.obliterate(),
};
await queue.waitUntilReady();
const started = performance.now();
await operations[operation]();
console.log((performance.now() - started) / 1000);
process.exit((await queue.getWaitingCount()) === (operation === "addBulk" ? Number(jobs) : 0) ? 0 : 1);
