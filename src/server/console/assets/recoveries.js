// The four-step timeline of each recovery, and the planned work.

import { byId, h, orNote, render, state } from "./dom.js";
import { counted, milliseconds, moment } from "./format.js";

const STEPS = [
  ["invalidate", "Fail over, and remove the server's replicas"],
  ["copy-primary", "Replace the replicas of which it was the primary"],
  ["copy-secondary", "Replace its other replicas"],
  ["resume", "Return to the preferred primaries"],
];

const CAUSES = { stop: "Graceful stop", drain: "Drain", "add-replicas": "Additional replicas", rebalance: "Rebalancing" };

// Whether the user left a recovery open, by its number. This overrides the default.
const opened = new Map();

function timeline(it) {
  return h("ol", { class: "steps" }, STEPS.map(([name, purpose], index) => {
    const finished = it.finished_ms[index];
    // The times count from the start of the recovery, but from zero again after a metaserver failover.
    const before = it.finished_ms[index - 1] ?? 0;
    const [kind, text] = finished !== null ? ["done", milliseconds(finished - (finished < before ? 0 : before))]
      : it.step === name ? ["current", "in progress"] : ["pending", "pending"];
    return h("li", { class: kind, title: purpose }, h("span", {}, name), h("span", { class: "faint" }, text));
  }));
}

function recovery(it, isNewest, now) {
  const isDone = it.step === "done";
  const remember = (event) => void opened.set(it.recovery, !event.currentTarget.parentElement.open);
  const replicas = counted(it.primaries + it.secondaries, "replica");
  return h("li", { key: it.recovery }, h("details", { open: opened.get(it.recovery) ?? (isNewest || !isDone) },
    h("summary", { onclick: remember },
      h("span", {}, `Server ${it.server} failed`,
        h("span", { class: "faint" }, ` · ${replicas}`, it.started && ` · ${moment(it.started, now)}`)),
      isDone ? state("ok", "recovered") : state("warning", "in progress")),
    timeline(it)));
}

export function showRecoveries({ recoveries, now }) {
  render(byId("recoveries"), orNote(recoveries.map((it, index) => recovery(it, index === 0, now)), "No recoveries on record."));
}

function plannedWork(it) {
  const moved = `${counted(it.replicas, "replica")} ${it.cause === "stop" ? "of" : "to"} server ${it.server}`;
  return h("li", {},
    h("span", {}, CAUSES[it.cause] ?? it.cause, h("span", { class: "faint" }, ` · ${moved}`)),
    it.done ? state("ok", "done") : state("planned", "in progress"));
}

export function showPlannedWork(cluster) {
  render(byId("planned"), orNote(cluster.planned_work.map(plannedWork).reverse(), "No recent planned work."));
}
