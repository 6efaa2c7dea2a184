// Prints the seconds that one job takes alone, and those that each job of a stream takes.
// Arguments: the URLs of the producer and of the workers.
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const [LONE_JOBS, STREAM_JOBS] = [7, 40];
const [producer, ...consumers] = process.argv.slice(2);
const fail = (error) => (console.error(error), process.exit(1));

// Starts a queue. Returns a function that runs some jobs, and returns the seconds for each.
async function start(concurrency) {
  const name = randomUUID();
  let [pending, onDrained] = [0, () => {}];
  const queue = new Queue(name, { connection: { url: producer } }).on("error", fail);
  const workers = consumers.map((url) =>
    new Worker(name, async () => {}, { connection: { url }, concurrency, drainDelay: 60 })
      .on("completed", () => --pending || onDrained())
      .on("error", fail),
  );
  await Promise.all([queue, ...workers].map((it) => it.waitUntilReady()));
  const run = async (jobs) => {
    const drained = new Promise((resolve) => ([pending, onDrained] = [jobs, resolve]));
    const started = performance.now();
    for (let job = 0; job < jobs; job++) await queue.add("work", { job });
    await drained;
    return (performance.now() - started) / 1000 / jobs;
  };
  // The first jobs load the scripts and open the connections.
  await run(5);
  return run;
}

// With more than the default concurrency, a worker's search for a second job races with the
// completion of the first, so the count varies even on Valkey.
const [runAlone, lone] = [await start(1), []];
for (let job = 0; job < LONE_JOBS; job++) {
  // The workers block again in about the time that a job takes.
  await sleep(1000 * Math.max(0.1, lone.at(-1) ?? 1));
  lone.push(await runAlone(1));
}
const median = lone.sort((a, b) => a - b)[LONE_JOBS >> 1];
const runStream = await start(20);
console.log(median, await runStream(STREAM_JOBS));
process.exit(0);
