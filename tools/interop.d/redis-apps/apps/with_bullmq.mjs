import assert from "node:assert";
import { Queue, QueueEvents, Worker } from "bullmq";
import { isWorker, plain, report, url, work } from "./jobs.mjs";

const connection = { url };
if (isWorker) {
  const options = { connection, concurrency: 20 };
  new Worker("tandem", async (job) => work(job.data.name), options).on("error", report);
} else {
  const queue = new Queue("tandem", { connection }).on("error", report);
  const add = (name, options) => queue.add("work", { name }, options);
  await add("retried", { attempts: 2, backoff: { type: "fixed", delay: 500 } });
  await add("scheduled", { delay: 1000 });
  for (const name of plain) await add(name);
  const events = new QueueEvents("tandem", { connection }).on("error", report);
  await events.waitUntilReady();
  assert.equal(await (await add("result")).waitUntilFinished(events), "RESULT");
  process.exit(0);
}
