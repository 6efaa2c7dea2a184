// The job that every Node.js queue runs. It is recorded in a file, independently of the store.
import { appendFileSync, readFileSync } from "node:fs";

export const url = process.env.REDIS_URL;
export const plain = Array.from({ length: Number(process.env.JOBS) }, (_, it) => String(it));
export const isWorker = process.argv[2] === "worker";
export const report = (error) => console.error("application error:", error);

export function work(name) {
  const done = process.env.DONE_FILE;
  const fails = name === "retried" && !readFileSync(done, "utf8").includes("failed");
  appendFileSync(done, fails ? "failed\n" : `${name}\n`);
  if (fails) throw new Error("planned failure");
  return name.toUpperCase();
}
