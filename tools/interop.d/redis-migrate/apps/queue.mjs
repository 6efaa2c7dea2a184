import { appendFileSync, existsSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const connection = { url: process.env.REDIS_URL, maxRetriesPerRequest: null, retryStrategy: () => 100 };
const report = (error) => console.error("application error:", error);
if (process.argv[2] === "worker") {
  const work = async (job) => (await setTimeout(20), appendFileSync("done", `${job.data.name}\n`));
  new Worker("tandem", work, { connection, concurrency: 20 }).on("error", report);
} else {
  const queue = new Queue("tandem", { connection }).on("error", report);
  for (let name = 0; !existsSync("stop"); name++) {
    await queue.add("work", { name }, { delay: name % 100 ? 0 : 1000, removeOnComplete: 1000 });
    appendFileSync("sent", `${name} ${Date.now() / 1000}\n`);
    await setTimeout(5);
  }
  process.exit(0);
}
