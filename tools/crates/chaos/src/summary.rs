//! The result of a run, as text and as JSON.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tandem_history::ResultCounts;
use tandem_protocol::time::{Span, Time};

use crate::Arguments;
use crate::analysis::{Analysis, Outage, longest};
use crate::apps;
use crate::audit::AuditReport;
use crate::load::OpStatus;
use crate::nemesis::PowerCutStats;
use crate::recovery_time::RecoveryTimes;
use crate::run::RunTrace;
use crate::timeline::FaultRecord;

/// The result of a run.
pub struct RunSummary {
    pub broken: Vec<String>,
    not_tried: Option<String>,
    value: Value,
    lines: Vec<String>,
    config: String,
}

impl RunSummary {
    pub fn new(
        arguments: &Arguments,
        trace: &RunTrace,
        analysis: &Analysis,
        audit: Option<&AuditReport>,
        broken: Vec<String>,
    ) -> RunSummary {
        let mut value = value(arguments, trace, analysis, &broken);
        value["audit"] = json!(audit);
        value["apps"] = trace.apps.as_ref().map(apps::AppsReport::value).into();
        let mut lines = lines(trace, analysis);
        lines.extend(trace.apps.iter().flat_map(apps::AppsReport::lines));
        match audit {
            Some(audit) => lines.extend(audit.lines()),
            None => lines.push("watch and archive: not checked, because the run failed".to_owned()),
        }
        let config = format!(
            "seed {} \u{b7} {} \u{b7} {} servers ({}), {} replicas of {} key sets, {} clients \
             with {} sessions \u{b7} one network namespace per process, every packet through the \
             relay",
            trace.seed,
            arguments.describe_length(),
            arguments.servers,
            arguments.describe_engine(trace.seed),
            arguments.replicas,
            arguments.key_sets,
            arguments.clients,
            u16::from(arguments.clients) * arguments.key_sets
        );
        RunSummary { broken, not_tried: trace.not_tried.clone(), value, lines, config }
    }

    /// The run's configuration, in one line.
    pub fn config_line(&self) -> &str {
        &self.config
    }

    /// Whether the run has no failure.
    pub fn passed(&self) -> bool {
        self.broken.is_empty()
    }

    /// Prints the summary; with `json` also as one object on the last line.
    pub fn print(&self, json: bool) {
        for line in &self.lines {
            println!("  {line}");
        }
        for text in &self.broken {
            println!("  BROKEN: {text}");
        }
        if let Some(text) = &self.not_tried {
            println!("  NOT tried: {text}");
        }
        let passed = if self.passed() { "all checks passed" } else { "some checks failed" };
        println!("chaos: {passed}; all processes have stopped");
        if json {
            println!("{}", self.value);
        }
    }
}

/// The number of operations that succeeded, failed, and had an unknown outcome.
fn counts(trace: &RunTrace) -> [usize; 3] {
    let count = |status| trace.samples.iter().filter(|it| it.status == status).count();
    [OpStatus::Ok, OpStatus::Fail, OpStatus::Unknown].map(count)
}

/// The summary as JSON.
fn value(arguments: &Arguments, trace: &RunTrace, analysis: &Analysis, broken: &[String]) -> Value {
    let [ok, fail, unknown] = counts(trace);
    let served = analysis.served;
    let mut injected: BTreeMap<&str, u64> = BTreeMap::new();
    for fault in &trace.faults {
        *injected.entry(fault.kind.name()).or_default() += 1;
    }
    let names: Vec<&str> = arguments.kinds().iter().map(|it| it.name()).collect();
    json!({
        "chaos": "done",
        "holds": broken.is_empty(),
        "broken": broken,
        "not_tried": trace.not_tried,
        "seed": trace.seed,
        "config": {
            "seconds": arguments.seconds, "nemesis": names, "servers": arguments.servers,
            "replicas": arguments.replicas, "key_sets": arguments.key_sets,
            "clients": arguments.clients, "engine": arguments.engine.name(),
            "workers": arguments.workers(trace.seed),
            "rounds": arguments.cuts_power().then_some(arguments.rounds),
        },
        "history_operations": trace.history.operations.len(),
        "checkers": checkers(analysis),
        "operations_ok": ok,
        "operations_fail": fail,
        "operations_unknown": unknown,
        "undisturbed_per_s": analysis.baseline_per_s.round(),
        "disturbed_per_s": analysis.chaos_per_s.round(),
        "seconds_served": served.demanded - served.starved,
        "seconds_starved": served.starved,
        "seconds_exempt": served.exempt,
        "faults": injected,
        "disk_faults": trace.damage.value(),
        "recoveries": trace.recoveries.len(),
        "power_cuts": trace.cuts.as_ref().map(|cuts| power(trace, cuts)),
        "grace_ms": trace.grace.as_millis(),
        "longest_without_write": outages(trace, analysis),
        "packets": trace.traffic,
        "timeline": timeline(trace),
    })
}

/// The power cuts by crash point, and their recovery times.
fn power(trace: &RunTrace, cuts: &PowerCutStats) -> Value {
    let crash_points: BTreeMap<&str, u64> =
        cuts.crash_points.iter().map(|(crash_point, &count)| (crash_point.name(), count)).collect();
    json!({
        "moments": crash_points, "kills": cuts.kills, "checkpoints": cuts.checkpoints,
        "returns": RecoveryTimes::of(trace).value(),
    })
}

fn checkers(analysis: &Analysis) -> BTreeMap<&'static str, Value> {
    let of_one = |(checker, it): &(&'static str, ResultCounts)| {
        let counts = json!({
            "keys_accepted": it.accepted, "keys_violated": it.violated,
            "keys_undecided": it.undecided, "keys_not_judged": it.unsupported,
        });
        (*checker, counts)
    };
    analysis.checks.iter().map(of_one).collect()
}

fn outages(trace: &RunTrace, analysis: &Analysis) -> BTreeMap<&'static str, Value> {
    let entry = |it: &Outage| {
        let at = seconds(it.begin.since(trace.begin));
        json!({"ms": it.length().as_millis(), "key_set": it.set.0, "at_s": at})
    };
    longest(&analysis.outages).into_iter().map(|(cause, it)| (cause, entry(it))).collect()
}

fn timeline(trace: &RunTrace) -> Vec<Value> {
    let since = |at: Time| seconds(at.since(trace.begin));
    let of_one = |it: &FaultRecord| {
        json!({
            "at_s": since(it.begin), "until_s": it.end.map(since), "kind": it.kind.name(),
            "what": it.label, "storm": it.storm,
        })
    };
    trace.faults.iter().map(of_one).collect()
}

/// The summary as text.
fn lines(trace: &RunTrace, analysis: &Analysis) -> Vec<String> {
    let [ok, fail, unknown] = counts(trace);
    let (traffic, served) = (trace.traffic, analysis.served);
    let mut lines = vec![
        format!(
            "{} operations in the history; {ok} succeeded, {fail} failed, {unknown} unknown",
            trace.history.operations.len()
        ),
        checked(analysis),
        format!(
            "{:.0} per second at baseline, {:.0} under faults; {} faults, {} recoveries",
            analysis.baseline_per_s,
            analysis.chaos_per_s,
            trace.faults.len(),
            trace.recoveries.len()
        ),
        format!(
            "{} seconds had to be served, {} were not, {} were exempt",
            served.demanded, served.starved, served.exempt
        ),
        format!(
            "packets: {} passed, {} dropped, {} delayed, {} duplicated, {} corrupted",
            traffic.passed, traffic.dropped, traffic.late, traffic.duplicated, traffic.corrupted
        ),
        format!(
            "longest write unavailability of a key set (grace {} ms):",
            trace.grace.as_millis()
        ),
    ];
    if let Some(cuts) = &trace.cuts {
        let crash_points: Vec<String> = cuts
            .crash_points
            .iter()
            .map(|(crash_point, count)| format!("{count} {}", crash_point.name()))
            .collect();
        let (crash_points, kills) = (crash_points.join(", "), cuts.kills);
        let text = format!("power cuts: {crash_points}; {kills} kills before them");
        lines.insert(2, format!("{text}; {} checkpoints", cuts.checkpoints));
        lines.insert(3, RecoveryTimes::of(trace).describe());
    }
    for (cause, it) in longest(&analysis.outages) {
        lines.push(format!(
            "  {cause:<12} {:>7} ms  key set {} at {:.1} s",
            it.length().as_millis(),
            it.set.0,
            seconds(it.begin.since(trace.begin))
        ));
    }
    lines.extend(trace.damage.lines());
    lines
}

/// The results of the checkers, in one line.
fn checked(analysis: &Analysis) -> String {
    let each: Vec<String> = analysis
        .checks
        .iter()
        .map(|(checker, it)| {
            let checked_keys = it.accepted + it.violated + it.undecided;
            format!("{checker} accepts {} of {checked_keys} keys", it.accepted)
        })
        .collect();
    format!("linearizability: {}", each.join(", "))
}

/// Seconds with three decimals.
pub fn seconds(span: Span) -> f64 {
    span.as_millis() as f64 / 1_000.0
}

#[cfg(test)]
mod tests {
    //! Goal: seconds keep their fractions.
    //! Method: a span that is not a multiple of one second.

    use super::*;

    #[test]
    fn seconds_have_three_decimals() {
        assert!((seconds(Span::from_millis(1_234)) - 1.234).abs() < 1e-9);
    }
}
