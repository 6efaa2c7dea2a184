import Queue from "bull";
import { commonVerbs, isWorker, jobOptions, lapse, payload, report, serve, settings, url, work } from "./jobs.mjs";

const timeouts = {};
if (settings.recovers) timeouts.stalledInterval = lapse;
if (settings.hoard) timeouts.lockDuration = lapse;
const queue = new Queue("aged", url, { settings: timeouts }).on("error", report);

if (settings.hoard) {
  // `process` would also recover the jobs of the other workers.
  for (;;) await queue.getNextJob();
} else if (isWorker) {
  queue.process(20, (job) => work(job.data));
} else {
  const job = (name, opts) => ({ data: { name, payload }, opts });
  await serve({
    ...commonVerbs(queue, (request) => queue.addBulk(request.names.map((name) => job(name, jobOptions(request))))),
    empty: async () => void (await queue.empty()),
    clean: async () => (await queue.clean(lapse, "completed")).length,
  });
}
