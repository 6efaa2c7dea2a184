// A cluster of three servers, their metaservers and a sidecar, in the current directory.
import { execFile, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { openSync, readFileSync, writeFileSync } from "node:fs";
import { connect } from "node:net";
import { promisify } from "node:util";

import { until } from "./browser.mjs";

const ETCD = "http://127.0.0.1:14780";
const ETCD_PEER = "http://127.0.0.1:14781";
const SIDECAR_PORT = 14782;
const METRICS_PORTS = { 1: 14770, 2: 14775 };

// The load ends by itself after this long.
const LOAD_MS_MAX = 600_000;

// Gives the hosts node-1 to node-3 an address each. It fails unless the network namespace is new.
export function createNetwork() {
  const ip = (...args) => execFileSync("ip", args, { encoding: "utf8" });
  if (ip("link", "show", "up") !== "") throw new Error("this network is in use; run `tools/interop page`");
  ip("link", "set", "lo", "up");
  for (const host of [1, 2, 3]) ip("address", "add", `10.0.0.${host}/32`, "dev", "lo");
  writeFileSync("etc-hosts", `127.0.0.1 localhost\n${[1, 2, 3].map((host) => `10.0.0.${host} node-${host}\n`).join("")}`);
  execFileSync("mount", ["--bind", "etc-hosts", "/etc/hosts"]);
}

// Higher timeouts, because Chromium keeps all CPUs busy and would cause further recoveries.
const PATIENT = ['lease="2s"', 'grace="3s"', 'suspect="4s"'];

export class Cluster {
  #binaries;
  #processes = new Map();
  #load;

  constructor(binaries) {
    this.#binaries = binaries;
    process.on("exit", () => this.kill());
  }

  kill() {
    this.#processes.forEach((child) => child.kill("SIGKILL"));
  }

  consoleOf(metaserver) {
    return `http://127.0.0.1:${METRICS_PORTS[metaserver]}/`;
  }

  // Starts two metaservers on etcd. All processes are on the loopback address.
  async start(zones) {
    const settings = [
      'cluster.engine="memory"', 'meta.store="etcd"', `etcd.endpoints=["${ETCD}"]`,
      "server.spawn=false", 'server.memory_capacity="64MiB"',
      ...zones.map((zone, index) => `server:${index + 1}.zone='${zone}'`),
      ...[...PATIENT, 'replace_after="1h"'].map((setting) => `cluster.${setting}`),
    ];
    await promisify(execFile)("python3", ["-Bm", "launcher", `${this.#binaries}/tandem`, "shop", "14760", ...settings]);
    const standby = '[[standby]]\nid = 2\nlisten = "127.0.0.1:14766"\nclient_listen = "127.0.0.1:14767"\n';
    const config = readFileSync("cluster.toml", "utf8") + standby;
    for (const [file, port] of [["cluster.toml", METRICS_PORTS[1]], ["standby.toml", METRICS_PORTS[2]]]) {
      writeFileSync(file, `${config}\n[metrics]\nlisten = "127.0.0.1:${port}"\n`);
    }
    this.#spawn("etcd", "etcd", "--data-dir", "etcd", "--listen-client-urls", ETCD, "--advertise-client-urls", ETCD,
      "--listen-peer-urls", ETCD_PEER, "--initial-advertise-peer-urls", ETCD_PEER,
      "--initial-cluster", `default=${ETCD_PEER}`);
    // The metaserver starts last, because it creates the cluster without a server that is late.
    for (const id of [1, 2, 3]) this.startServer(id);
    await until("etcd", () => isOk(`${ETCD}/health`));
    this.#spawnTandem("meta-1", "--role", "meta");
    await this.run("--timeout", "2m", "wait", "--ready");
    this.#spawnTandem("meta-2", "--role", "meta", "--id", "2", "--config", "standby.toml");
    this.#spawnTandem("sidecar", "--resp", SIDECAR_PORT);
    await until("the standby", () => isOk(`${this.consoleOf(2)}livez`));
  }

  // Starts the cluster of `tandem setup`, with a metaserver and a server on each of `hosts`.
  async startOnHosts(hosts) {
    await this.run("setup", ...hosts.map((host) => `node-${host}`), "--name", "shop", "--workers", "1", "--zones", "eu-1a,eu-1b,eu-1c");
    const config = readFileSync("cluster.toml", "utf8").replaceAll("/var/lib/tandem", "state")
      .replace("[cluster]", ["[cluster]", ...PATIENT, 'replace_after="10m"'].join("\n"));
    writeFileSync("cluster.toml", config);
    for (const host of hosts) {
      writeFileSync(`node-${host}.toml`, config.replace("0.0.0.0:9700", `10.0.0.${host}:9700`));
      const options = ["--id", host, "--config", `node-${host}.toml`, "--host-name", `node-${host}`];
      for (const role of ["server", "meta"]) this.#spawnTandem(`${role}-${host}`, "--role", role, ...options);
    }
    await this.run("--timeout", "2m", "wait", "--ready");
    this.#spawnTandem("sidecar", "--resp", SIDECAR_PORT, "--as", "app", "--host-name", "web-1");
  }

  startServer(id) {
    this.#spawnTandem(`server-${id}`, "--role", "server", "--id", id);
  }

  signal(name, signal) {
    this.#processes.get(name).kill(signal);
  }

  async run(...args) {
    return (await promisify(execFile)(`${this.#binaries}/tandem`, args)).stdout;
  }

  // Appends `text` to the file of metaserver 1. Returns a function that restores the file.
  appendToConfig(text) {
    const before = readFileSync("cluster.toml", "utf8");
    writeFileSync("cluster.toml", before + text);
    return () => writeFileSync("cluster.toml", before);
  }

  // Sends up to 200 requests per second to the sidecar, one at a time. A fifth of them read `hotKey`.
  // A large key and a recurring slow command name it too.
  async startLoad(hotKey) {
    const dial = async () => {
      const socket = connect(SIDECAR_PORT, "127.0.0.1");
      return once(socket, "connect").then(() => socket, () => null);
    };
    const socket = await until("the sidecar", dial);
    const command = (...words) => `*${words.length}\r\n${words.map((it) => `$${it.length}\r\n${it}\r\n`).join("")}`;
    const deadline = Date.now() + LOAD_MS_MAX;
    let [round, isAnswered] = [0, true];
    socket.on("data", () => (isAnswered = true));
    socket.write(command("SET", hotKey, "hot") + command("SET", `large ${hotKey}`, "v".repeat(200_000)));
    this.#load = setInterval(() => {
      if (!isAnswered || Date.now() > deadline) return;
      isAnswered = false;
      const key = `key-${++round % 5003}`;
      const commands = [["SET", key, "v".repeat(4000)], ["GET", hotKey]];
      if (round % 200 === 2) commands.push(["EVAL", "for _ = 1, 2e6 do end", "1", hotKey]);
      socket.write(command(...(commands[round % 5] ?? ["GET", key])));
    }, 5);
  }

  stopLoad() {
    clearInterval(this.#load);
  }

  #spawnTandem(name, ...args) {
    this.#spawn(name, `${this.#binaries}/tandem`, ...args);
  }

  #spawn(name, program, ...args) {
    const log = openSync(`${name}.log`, "a");
    this.#processes.set(name, spawn(program, args.map(String), { stdio: ["ignore", log, log] }));
  }
}

const isOk = (url) => fetch(url).then((response) => response.ok, () => false);
