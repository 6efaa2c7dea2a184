// The event log, with its filter for failures and planned work.

import { byId, h, orNote, render, state } from "./dom.js";
import { moment } from "./format.js";

const CATEGORIES = { failure: ["critical", "Failure"], planned: ["planned", "Planned"], info: ["neutral", "Info"] };

const filter = byId("event-filter");
let latest;

filter.onchange = () => showEvents(latest);

function entry(it, now) {
  return h("li", { key: it.id, "data-category": it.category },
    h("time", { datetime: new Date(it.time * 1000).toISOString() }, moment(it.time, now)),
    it.is_resolution ? state("ok", "Resolved") : state(...CATEGORIES[it.category]),
    h("div", {},
      h("p", {}, it.text, it.repeats && h("span", { class: "faint" }, ` (${it.repeats} times)`)),
      it.detail && h("p", { class: "detail" }, it.detail)));
}

export function showEvents(cluster) {
  latest = cluster;
  const category = filter.querySelector(":checked").value;
  const shown = cluster.events.filter((it) => !category || it.category === category);
  render(byId("events"), orNote(shown.map((it) => entry(it, cluster.now)), "None since this metaserver became active."));
}
