import assert from "node:assert";
import Queue from "bull";
import { isWorker, plain, report, url, work } from "./jobs.mjs";

const queue = new Queue("tandem", url).on("error", report);
if (isWorker) {
  queue.process(4, async (job) => work(job.data.name));
} else {
  await queue.add({ name: "retried" }, { attempts: 2, backoff: 500 });
  await queue.add({ name: "scheduled" }, { delay: 1000 });
  for (const name of plain) await queue.add({ name });
  assert.equal(await (await queue.add({ name: "result" })).finished(), "RESULT");
  process.exit(0);
}
