// The settings and the load of the Node.js clients. `applications.py` describes both.
import { appendFileSync, existsSync, readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

export const sentinels = process.env.HOSTS.split(" ").map((host) => ({ host, port: 26379 }));
export const password = process.env.PASSWORD;
export const ca = readFileSync(process.env.CA);
export const hasTimeouts = process.env.TIMEOUTS === "on";

export function record(kind, text) {
  appendFileSync(process.env.EVENTS, `${Date.now() / 1000} ${kind} ${text}\n`);
}

export async function produce(write) {
  for (let number = 0; !existsSync(process.env.STOP); number++) {
    try {
      await write(String(number));
      record("acknowledged", number);
    } catch (error) {
      record("error", `${error.constructor.name}: ${error.message.replaceAll("\n", " ")}`);
    }
    await sleep(100);
  }
}
