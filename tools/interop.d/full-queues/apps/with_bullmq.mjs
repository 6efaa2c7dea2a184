// Prints the number of each job that is accepted. Servers measure a namespace at intervals.
import { appendFileSync } from "node:fs";
import { setTimeout } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const connection = { url: process.env.REDIS_URL };
if (process.argv[2] === "worker") {
  const work = async (job) => appendFileSync(process.env.DONE_FILE, `${job.data.number}\n`);
  new Worker("full", work, { connection }).on("error", console.error);
} else {
  const queue = new Queue("full", { connection });
  const jobBytes = Number(process.env.JOB_BYTES);
  for (let number = 0; ; number++) {
    await queue.add("work", { number, data: "x".repeat(jobBytes) }).catch((error) => {
      if (!error.message.includes("OOM")) throw error;
      process.exit(0);
    });
    console.log(number);
    await setTimeout(jobBytes / 250);
  }
}
