// node jobs.mjs URL JOBS: adds jobs from four producers, and exits when a worker has run all of them.
import { Queue, Worker } from "bullmq";

const [url, jobs] = [process.argv[2], Number(process.argv[3])];
const fail = (error) => (console.error(error), process.exit(1));
let [added, completed] = [0, 0];
new Worker("costs", async () => "ok", { connection: { url }, concurrency: 20 })
  .on("completed", () => ++completed === jobs && process.exit(0))
  .on("error", fail);
const queue = new Queue("costs", { connection: { url } }).on("error", fail);
const produce = async () => {
  while (added < jobs) await queue.add("work", { number: added++ });
};
await Promise.all(Array.from({ length: 4 }, produce));
