import { appendFileSync, openSync } from "node:fs";
import { Queue, Worker } from "bullmq";

const { REDIS_URL: url, TIMES_FILE, JOBS, CONCURRENCY } = process.env;
const times = openSync(TIMES_FILE, "a");
const recordTime = () => appendFileSync(times, `${Date.now() / 1000}\n`);
const fail = (error) => (console.error(error), process.exit(1));

if (process.argv[2] === "worker") {
  const options = { connection: { url }, concurrency: Number(CONCURRENCY) };
  new Worker("bench", async () => "ok", options).on("error", fail).on("completed", recordTime);
} else {
  const queue = new Queue("bench", { connection: { url } }).on("error", fail);
  await queue.waitUntilReady();
  recordTime();
  let added = 0;
  const produce = async () => {
    while (added < Number(JOBS)) await queue.add("work", { number: added++ });
  };
  await Promise.all(Array.from({ length: Number(CONCURRENCY) }, produce));
  process.exit(0);
}
