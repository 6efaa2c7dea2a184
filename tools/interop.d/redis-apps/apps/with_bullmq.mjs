import assert from "node:assert";
import { Queue, QueueEvents, Worker } from "bullmq";
import { isWorker, plain, report, url, work } from "./jobs.mjs";

const ports = process.env.SENTINEL_PORTS?.split(" ");
const sentinels = ports?.map((port) => ({ host: "127.0.0.1", port: Number(port) }));
const connection = sentinels ? { sentinels, name: "queue", db: Number(url.split("/").pop()) } : { url };
if (isWorker) {
  const options = { connection, concurrency: 20 };
  new Worker("tandem", async (job) => work(job.data.name), options).on("error", report);
} else {
  const queue = new Queue("tandem", { connection }).on("error", report);
  const add = (name, options) => queue.add("work", { name }, options);
  // A job is lost only after its acknowledgement.
  const retry = (name) => add(name).catch((error) => (report(error), retry(name)));
  await add("retried", { attempts: 2, backoff: { type: "fixed", delay: 500 } });
  await add("scheduled", { delay: 1000 });
  for (const name of plain) await retry(name);
  // The default, `$`, misses a job that completes before the first XREAD arrives.
  const events = new QueueEvents("tandem", { connection, lastEventId: "0-0" }).on("error", report);
  await events.waitUntilReady();
  assert.equal(await (await add("result")).waitUntilFinished(events), "RESULT");
  process.exit(0);
}
