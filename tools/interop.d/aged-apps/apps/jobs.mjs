// The job and the request loop of the Node.js applications. deployment.py describes the protocol.
import { appendFileSync, readFileSync } from "node:fs";
import { createInterface } from "node:readline";

export const url = process.env.REDIS_URL;
export const settings = JSON.parse(process.env.SETTINGS);
export const lapse = settings.lapse * 1000;
export const payload = readFileSync(settings.payload, "utf8");
export const isWorker = process.argv[2] === "worker";
export const report = (error) => console.error(`application error: ${error}`);

export async function work(data) {
  if (settings.hoard) await new Promise(() => {});
  appendFileSync(process.env.DONE_FILE, `${data.payload === payload ? "" : "corrupt-"}${data.name}\n`);
  return settings.results ? data.payload : null;
}

// Bull and BullMQ have the same options for a job.
export function jobOptions({ due_at, keep_age, keep_count }) {
  const delay = due_at ? Math.max(Math.round(due_at * 1000 - Date.now()), 1) : 0;
  return { delay, removeOnComplete: keep_age ? { age: settings.lapse } : (keep_count ?? false) };
}

// Returns the requests for which Bull and BullMQ have the same API. `add` returns the new jobs.
export function commonVerbs(queue, add) {
  const ids = [];
  return {
    add: async (request) => (await add(request)).forEach((job) => ids.push(job.id)),
    pause: () => queue.pause(),
    resume: () => queue.resume(),
    obliterate: () => queue.obliterate(),
    async results() {
      const jobs = await Promise.all(ids.map((id) => queue.getJob(id)));
      return jobs.filter((job) => job.returnvalue === payload).length;
    },
    async counts() {
      const { waiting, paused = 0, delayed, active, failed, completed } = await queue.getJobCounts();
      return { waiting: waiting + paused + delayed, active, failed, retained: completed };
    },
  };
}

export async function serve(verbs) {
  console.log("null");
  for await (const line of createInterface({ input: process.stdin })) {
    const [verb, request] = JSON.parse(line);
    const reply = await verbs[verb](request).catch((error) => report(`${verb}: ${error}`));
    console.log(JSON.stringify(reply ?? null));
  }
}
