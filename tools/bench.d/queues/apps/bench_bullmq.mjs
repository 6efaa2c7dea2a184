import { appendFileSync, openSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const { REDIS_URL: url, TIMES_FILE, JOBS, CONCURRENCY, RATE } = process.env;
const times = openSync(TIMES_FILE, "a");
const fail = (error) => (console.error(error), process.exit(1));

if (process.argv[2] === "worker") {
  const options = { connection: { url }, concurrency: Number(CONCURRENCY) };
  const record = (job) => appendFileSync(times, `${Date.now() / 1000} ${job.data.number}\n`);
  new Worker("bench", async () => "ok", options).on("error", fail).on("completed", record);
} else {
  const queue = new Queue("bench", { connection: { url } }).on("error", fail);
  await queue.waitUntilReady();
  const started = Date.now();
  appendFileSync(times, `${started / 1000}\n`);
  let added = 0;
  const produce = async () => {
    for (let number; (number = added++) < Number(JOBS); ) {
      const early = Number(RATE) ? started + (1000 * number) / RATE - Date.now() : 0;
      if (early > 0) await sleep(early);
      await queue.add("work", { number });
    }
  };
  await Promise.all(Array.from({ length: Number(CONCURRENCY) }, produce));
  process.exit(0);
}
