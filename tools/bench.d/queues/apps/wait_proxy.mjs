// node wait_proxy.mjs PORT VALKEY_HOST VALKEY_PORT CERTIFICATE KEY
//
// Gives an unmodified application Tandem's guarantee on Valkey: it holds the replies to a batch of
// commands until a `WAIT 1 0` behind them has returned. Like a sidecar, it accepts plain connections
// on loopback, and uses mutual TLS towards the store.
import { readFileSync } from "node:fs";
import net from "node:net";
import tls from "node:tls";

const [port, host, valkeyPort, certificateFile, keyFile] = process.argv.slice(2);
const cert = readFileSync(certificateFile);
const secureContext = tls.createSecureContext({ ca: cert, cert, key: readFileSync(keyFile) });
const WAIT = Buffer.from("*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n");
const EMPTY = Buffer.alloc(0);
const NEWLINE = 10;
// A batch of these needs no WAIT.
const READS = new Set(
  "client exists get hello hget hgetall hmget info llen ping scard select smembers zrangebyscore".split(" "),
);

// The end of the RESP value that starts at `start`, or -1 if it is incomplete.
function endOfValue(data, start) {
  const lineEnd = start < data.length ? data.indexOf(NEWLINE, start) : -1;
  if (lineEnd < 0) return -1;
  const type = String.fromCharCode(data[start]);
  let end = lineEnd + 1;
  const count = "$=*~%".includes(type) ? Number(data.latin1Slice(start + 1, lineEnd - 1)) : -1;
  if (count < 0) return end;
  if ("$=".includes(type)) return end + count + 2 <= data.length ? end + count + 2 : -1;
  for (let left = type === "%" ? 2 * count : count; left > 0 && end >= 0; left--) end = endOfValue(data, end);
  return end;
}

function commandName(data, start) {
  const nameStart = data.indexOf(NEWLINE, data.indexOf(NEWLINE, start) + 1) + 1;
  return data.latin1Slice(nameStart, data.indexOf(NEWLINE, nameStart) - 1).toLowerCase();
}

const append = (buffer, data) => (buffer.length ? Buffer.concat([buffer, data]) : data);

// One batch is in flight at a time, so the commands that arrive meanwhile share the next WAIT.
class Connection {
  commands = EMPTY;
  replies = EMPTY;
  missingReplies = 0;
  // The start and the end of the last complete reply.
  replyStart = 0;
  replyEnd = 0;
  isInMulti = false;
  hasWritten = false;
  isWaiting = false;
  // The replies of a subscriber do not match its commands, so they pass through.
  isSubscriber = false;

  constructor(client) {
    this.client = client;
    this.valkey = tls.connect({ host, port: Number(valkeyPort), secureContext }).setNoDelay(true);
    client.on("data", (data) => this.onCommands(data));
    this.valkey.on("data", (data) => this.onReplies(data));
    for (const socket of [client, this.valkey]) {
      socket.on("error", () => {}).on("close", () => (client.destroy(), this.valkey.destroy()));
    }
  }

  onCommands(data) {
    this.commands = append(this.commands, data);
    if (this.missingReplies === 0) this.sendBatch();
  }

  sendBatch() {
    let length = 0;
    for (let end; (end = endOfValue(this.commands, length)) >= 0; length = end) {
      const name = commandName(this.commands, length);
      this.isSubscriber ||= name.endsWith("subscribe");
      this.isInMulti = name === "multi" || (this.isInMulti && name !== "exec" && name !== "discard");
      this.hasWritten ||= !READS.has(name);
      this.missingReplies++;
    }
    if (length === 0) return;
    const batch = this.commands.subarray(0, length);
    this.commands = this.commands.subarray(length);
    if (this.isSubscriber) this.missingReplies = 0;
    this.isWaiting = this.hasWritten && !this.isInMulti && !this.isSubscriber;
    if (this.isWaiting) [this.hasWritten, this.missingReplies] = [false, this.missingReplies + 1];
    this.valkey.write(this.isWaiting ? Buffer.concat([batch, WAIT]) : batch);
  }

  onReplies(data) {
    if (this.isSubscriber) return this.client.write(data);
    this.replies = append(this.replies, data);
    for (let end; this.missingReplies > 0 && (end = endOfValue(this.replies, this.replyEnd)) >= 0; ) {
      [this.replyStart, this.replyEnd] = [this.replyEnd, end];
      this.missingReplies--;
    }
    if (this.missingReplies > 0) return;
    if (this.isWaiting && this.replies.latin1Slice(this.replyStart) !== ":1\r\n") {
      throw new Error("the replica has not confirmed a write");
    }
    this.client.write(this.isWaiting ? this.replies.subarray(0, this.replyStart) : this.replies);
    [this.replies, this.replyEnd] = [EMPTY, 0];
    this.sendBatch();
  }
}

net.createServer({ noDelay: true }, (client) => new Connection(client)).listen(Number(port), "127.0.0.1");
