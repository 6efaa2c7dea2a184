import { FlowProducer, Queue, Worker } from "bullmq";
import { commonVerbs, isWorker, jobOptions, lapse, payload, report, serve, settings, url, work } from "./jobs.mjs";

const connection = { url };
const job = (name, opts) => ({ name: "work", queueName: "aged", data: { name, payload }, opts });

async function perform(job) {
  if (job.data.name === "parent") {
    const results = Object.values(await job.getChildrenValues());
    const intact = results.filter((result) => result === payload).length;
    if (intact !== job.data.children) report(`the parent has ${intact} intact results`);
  }
  return work(job.data);
}

if (isWorker) {
  const options = { connection, concurrency: settings.hoard ?? 20 };
  if (settings.recovers) options.stalledInterval = lapse;
  if (settings.hoard) Object.assign(options, { lockDuration: lapse, skipLockRenewal: true, skipStalledCheck: true });
  new Worker("aged", perform, options).on("error", report);
} else {
  const queue = new Queue("aged", { connection }).on("error", report);
  await serve({
    ...commonVerbs(queue, (request) => queue.addBulk(request.names.map((name) => job(name, jobOptions(request))))),
    empty: () => queue.drain(),
    clean: async () => (await queue.clean(lapse, 0, "completed")).length,
    async flow({ names }) {
      const parent = { ...job("parent"), children: names.map((name) => job(name)) };
      parent.data.children = names.length;
      await new FlowProducer({ connection }).on("error", report).add(parent);
    },
  });
}
