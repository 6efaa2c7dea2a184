//! An outage as text and as JSON.

use serde_json::{Value, json};

use super::advice::RUNBOOK;
use super::{Outage, ProbeOutcome, ProbedProcess};
use crate::status::columns::{self, Align};

/// The names of `ProbeOutcome::Serving`, as in the status of an active metaserver.
const ACTIVE: &str = "active";
const UP: &str = "up";

impl Outage {
    pub fn text(&self) -> String {
        let mut text = format!("{}\n", self.summary());
        text.extend(self.effects().iter().map(|effect| format!("{effect}\n")));
        text += &table("metaserver", ACTIVE, &self.metaservers);
        text += &table("server", UP, &self.servers);
        text += "\nWhat to do:\n";
        text.extend((1..).zip(self.steps()).map(|(number, step)| format!("{number}. {step}\n")));
        text + &format!("See {RUNBOOK}\n")
    }

    pub fn json(&self) -> Value {
        let key_sets =
            self.key_sets().map(|it| json!({ "total": it.total, "readable": it.readable }));
        json!({
            "cause": self.cause().name(),
            "summary": self.summary(),
            "effects": self.effects(),
            "metaservers": list("metaserver", ACTIVE, &self.metaservers),
            "metaservers_needed": self.metaservers_needed(),
            "servers": self.store.map(|_| list("server", UP, &self.servers)),
            "key_sets": key_sets,
            "remedy": self.steps(),
            "runbook": RUNBOOK,
        })
    }
}

fn state(process: &ProbedProcess, serving: &'static str) -> &'static str {
    match process.outcome {
        ProbeOutcome::Serving => serving,
        ProbeOutcome::Standby => "standby",
        ProbeOutcome::NotReady => "not-ready",
        ProbeOutcome::Silent => "no-answer",
        ProbeOutcome::Failed(_) => "error",
    }
}

fn error(process: &ProbedProcess) -> Option<&str> {
    if let ProbeOutcome::Failed(error) = &process.outcome { Some(error) } else { None }
}

/// Empty if there are no processes.
fn table(role: &'static str, serving: &'static str, processes: &[ProbedProcess]) -> String {
    if processes.is_empty() {
        return String::new();
    }
    let row = |process: &ProbedProcess| {
        let note = match &process.outcome {
            ProbeOutcome::NotReady => "(it runs, but waits for a metaserver or is overloaded)",
            ProbeOutcome::Standby if process.is_witness => "(witness)",
            _ => error(process).unwrap_or_default(),
        };
        let id = process.id.map_or("-".to_owned(), |id| id.to_string());
        let state = state(process, serving).to_owned();
        vec![id, state, process.address.to_string(), note.to_owned()]
    };
    let header = [role, "state", "address", ""].map(|title| (title, Align::Left));
    format!("\n{}", columns::render(&header, processes.iter().map(row)))
}

fn list(role: &str, serving: &'static str, processes: &[ProbedProcess]) -> Value {
    let entry = |process: &ProbedProcess| {
        let mut entry = json!({
            role: process.id,
            "host": process.host(),
            "address": process.address.to_string(),
            "state": state(process, serving),
            "error": error(process),
        });
        if process.is_witness {
            entry["witness"] = true.into();
        }
        entry
    };
    processes.iter().map(entry).collect()
}
