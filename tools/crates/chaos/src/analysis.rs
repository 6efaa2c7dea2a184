//! Checks a finished run for safety (linearizability, TTLs) and for availability.
//!
//! A run without responses would be linearizable too, so a run must also serve one success per
//! second on key sets that no fault blocks, and a fifth of the baseline throughput overall. Runs
//! with power cuts are exempt from both conditions, because they wait for recovery after each cut.
//! So are runs with `--light`, which share the machine with other work.

use std::collections::{BTreeMap, BTreeSet};

use tandem_history::{Conclusion, Options, ResultCounts, check, expiry};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;

use crate::failures::FailureLog;
use crate::load::{OpSample, OpStatus};
use crate::nodes::Node;
use crate::observer::StatusSample;
use crate::run::RunTrace;
use crate::timeline::FaultRecord;

/// How long a fault's effects may last after it is healed: failure detection, removal,
/// re-replication and handover.
const RECOVERY_TIME: Span = Span::from_millis(3_000);

/// Shorter gaps between two writes to a key set are the clients' think time.
pub const OUTAGE_MIN: Span = Span::from_millis(100);

/// How late a value may expire in the absence of faults.
const EXPIRY_TOLERANCE: Span = Span::from_millis(2_000);

const SECOND: Span = Span::from_millis(1_000);

/// The minimum throughput is the baseline divided by this.
const THROUGHPUT_DIVISOR: f64 = 5.0;

/// The measurements of a run.
#[derive(Clone, Debug, Default)]
pub struct Analysis {
    pub baseline_per_s: f64,
    pub chaos_per_s: f64,
    pub served: Availability,
    /// The results of each checker for the keys of the history.
    pub checks: Vec<(&'static str, ResultCounts)>,
    /// The write outages of all key sets, sorted by start time.
    pub outages: Vec<Outage>,
}

/// Availability during the fault phase, in seconds.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Availability {
    /// Service was required: some key set and some client were free of faults and their effects.
    pub demanded: u64,
    /// Service was required, but no operation succeeded.
    pub starved: u64,
    /// Faults blocked everything.
    pub exempt: u64,
    /// The start of the first second in which no operation succeeded.
    pub first_starved: Option<Time>,
}

/// A period in which a key set accepted no write.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Outage {
    pub set: KeySet,
    pub begin: Time,
    pub end: Time,
    /// The kind of fault that caused it; "storm" or "several" if there is no single one.
    pub cause: &'static str,
}

impl Outage {
    pub fn length(&self) -> Span {
        self.end.since(self.begin)
    }
}

/// Analyzes a run, and records every failure in `failure_log`.
pub fn analyze(trace: &RunTrace, failure_log: &FailureLog) -> Analysis {
    let rate = |from: Time, to: Time| {
        let done =
            |it: &&OpSample| it.status == OpStatus::Ok && it.answered >= from && it.answered < to;
        let seconds = to.since(from).0 as f64 / 1e9;
        trace.samples.iter().filter(done).count() as f64 / seconds.max(f64::MIN_POSITIVE)
    };
    let analysis = Analysis {
        baseline_per_s: rate(trace.begin, trace.baseline_end),
        chaos_per_s: rate(trace.baseline_end, trace.chaos_end),
        served: served(trace),
        checks: checks(trace, failure_log),
        outages: outages(trace),
    };
    if !trace.is_timed {
        return analysis;
    }
    overdue(trace, failure_log);
    let Analysis { baseline_per_s, chaos_per_s, served, .. } = &analysis;
    if trace.cuts.is_none() && chaos_per_s * THROUGHPUT_DIVISOR < *baseline_per_s {
        failure_log.record(format!(
            "only {chaos_per_s:.0} operations per second against a baseline of {baseline_per_s:.0}"
        ));
    }
    if let Some(first) = served.first_starved.filter(|_| trace.cuts.is_none()) {
        failure_log.record(format!(
            "in {} of {} seconds nothing was served on key sets that no fault blocked, first at \
             {:.1} s",
            served.starved,
            served.demanded,
            crate::summary::seconds(first.since(trace.begin))
        ));
    }
    analysis
}

/// Checks that the history is linearizable.
fn checks(trace: &RunTrace, failure_log: &FailureLog) -> Vec<(&'static str, ResultCounts)> {
    let options = Options { key_sets: Some(trace.key_sets), ..Options::default() };
    let verdicts = check(&trace.history, &options);
    for per_checker in &verdicts.verdicts {
        for violation in per_checker.violations() {
            let checker = per_checker.checker.name();
            failure_log.record(format!("not linearizable ({checker}): {}", violation.message));
        }
    }
    if verdicts.conclusion() == Conclusion::Undecided {
        let open = verdicts.undecided_keys();
        failure_log.record(format!("no checker could decide on {} keys: {open:?}", open.len()));
    }
    verdicts.verdicts.iter().map(|it| (it.checker.name(), it.counts())).collect()
}

/// Checks that expired values were deleted in time, unless a fault may have delayed it.
fn overdue(trace: &RunTrace, failure_log: &FailureLog) {
    for it in expiry::overdue(&trace.history, EXPIRY_TOLERANCE.0) {
        let (from, to) = (Time(it.end_ns) - RECOVERY_TIME, Time(it.read.invoke_ns));
        if !trace.faults.iter().any(|fault| fault.overlaps(from, to)) {
            let text = format!("{}\n    {}", it.write, it.read);
            failure_log.record(format!("a value existed long after its TTL:\n    {text}"));
        }
    }
}

fn served(trace: &RunTrace) -> Availability {
    let clients: BTreeSet<Node> = trace.samples.iter().map(|it| it.client).collect();
    let mut served = Availability::default();
    let mut second = trace.baseline_end;
    while second + SECOND <= trace.chaos_end {
        let end = second + SECOND;
        let window = Window::new(trace, second, end);
        let free: BTreeSet<(Node, usize)> = clients
            .iter()
            .flat_map(|&client| (0..window.members.len()).map(move |set| (client, set)))
            .filter(|&(client, set)| window.is_free(client, set))
            .collect();
        if free.is_empty() {
            served.exempt += 1;
        } else {
            served.demanded += 1;
            let success = trace.samples.iter().any(|it| {
                it.status == OpStatus::Ok
                    && (second..end).contains(&it.answered)
                    && free.contains(&(it.client, usize::from(it.set.0)))
            });
            if !success {
                served.starved += 1;
                served.first_starved.get_or_insert(second);
            }
        }
        second = end;
    }
    served
}

/// One second of the run, and every fault that may still block it.
struct Window<'a> {
    faults: Vec<&'a FaultRecord>,
    /// The members of each key set during the second.
    members: Vec<BTreeSet<Node>>,
}

impl Window<'_> {
    fn new(trace: &RunTrace, second: Time, end: Time) -> Window<'_> {
        let active = |from: Time| trace.faults.iter().filter(move |it| it.overlaps(from, end));
        let mut from = second - RECOVERY_TIME;
        // Nothing is repaired without a metaserver, so recovery starts when the metaserver returns.
        let meta = |it: &&FaultRecord| delays_metaserver(trace, it);
        if let Some(absent) = active(from).filter(meta).map(|it| it.begin).min() {
            from = from.min(absent - RECOVERY_TIME);
        }
        let faults = active(from).filter(|it| it.kind.blocks()).collect();
        let members = members(&trace.statuses, from, end);
        Window { faults, members }
    }

    /// Whether no fault blocks `client`, the members of `set`, or the links between them.
    fn is_free(&self, client: Node, set: usize) -> bool {
        let concerned = |it: &Node| *it == client || self.members[set].contains(it);
        self.faults.iter().all(|fault| {
            !fault.nodes.iter().any(concerned)
                && !fault.edges.iter().any(|it| concerned(&it.from) && concerned(&it.to))
        })
    }
}

/// Whether `fault` may keep the cluster without a working metaserver.
fn delays_metaserver(trace: &RunTrace, fault: &FaultRecord) -> bool {
    if trace.voters.is_empty() || fault.kind.blocks() {
        return fault.affects(Node::Meta);
    }
    // Loss delays an election only if a voter is missing, and the loss is between the others.
    let is_lossy_without = |missing: Node| {
        let remains = |node| node != missing && trace.voters.contains(&node);
        fault.edges.iter().any(|edge| remains(edge.from) && remains(edge.to))
    };
    let end = fault.end.unwrap_or(trace.end);
    let concurrent = |other: &&FaultRecord| other.kind.blocks() && other.overlaps(fault.begin, end);
    fault.kind.loses_packets()
        && trace.faults.iter().filter(concurrent).any(|other| {
            trace.voters.iter().any(|&voter| other.affects(voter) && is_lossy_without(voter))
        })
}

/// The members of each key set from `from` to `to`; all servers if a replica was missing.
fn members(statuses: &[StatusSample], from: Time, to: Time) -> Vec<BTreeSet<Node>> {
    let before = statuses.partition_point(|it| it.at < from).saturating_sub(1);
    let count = statuses.iter().map(|it| it.sets.len()).max().unwrap_or(0);
    let servers: BTreeSet<Node> = statuses
        .iter()
        .flat_map(|it| it.servers.iter().flatten())
        .map(|it| Node::Server(it.number))
        .collect();
    let mut members = vec![BTreeSet::new(); count];
    for sample in statuses[before..].iter().take_while(|it| it.at <= to) {
        for (set, known) in sample.sets.iter().zip(&mut members) {
            known.extend(set.members.iter().copied());
            if !(set.redundant && set.open) {
                known.extend(servers.iter().copied());
            }
        }
    }
    members
}

/// The periods of at least `OUTAGE_MIN` in which a key set accepted no write.
fn outages(trace: &RunTrace) -> Vec<Outage> {
    let mut writes: BTreeMap<KeySet, Vec<Time>> = BTreeMap::new();
    let counts =
        |it: &&OpSample| it.is_write && it.status == OpStatus::Ok && it.answered < trace.end;
    for sample in trace.samples.iter().filter(counts) {
        writes.entry(sample.set).or_insert_with(|| vec![trace.begin]).push(sample.answered);
    }
    let mut outages = Vec::new();
    for (set, mut times) in writes {
        times.push(trace.end);
        times.sort_unstable();
        for pair in times.windows(2).filter(|it| it[1].since(it[0]) >= OUTAGE_MIN) {
            let cause = cause(trace, pair[0], pair[1]);
            outages.push(Outage { set, begin: pair[0], end: pair[1], cause });
        }
    }
    outages.sort_by_key(|it| it.begin);
    outages
}

/// The kind of fault that caused an outage.
fn cause(trace: &RunTrace, begin: Time, end: Time) -> &'static str {
    let kinds = |from: Time| -> BTreeSet<&'static str> {
        let active = trace.faults.iter().filter(|it| it.overlaps(from, end));
        active.map(|it| if it.storm { "storm" } else { it.kind.name() }).collect()
    };
    let mut found = kinds(begin);
    if found.is_empty() {
        found = kinds(begin - RECOVERY_TIME);
    }
    match found.len() {
        0 => "none",
        1 => found.pop_first().unwrap_or("none"),
        _ if found.contains("storm") => "storm",
        _ => "several",
    }
}

/// The longest outage for each cause.
pub fn longest(outages: &[Outage]) -> BTreeMap<&'static str, &Outage> {
    let mut longest: BTreeMap<&'static str, &Outage> = BTreeMap::new();
    for outage in outages {
        let known = longest.entry(outage.cause).or_insert(outage);
        if outage.length() > known.length() {
            *known = outage;
        }
    }
    longest
}

#[cfg(test)]
mod tests {
    //! Goal: a run with too little availability fails, and outages are attributed to their faults.
    //! Method: synthetic runs of one key set on two servers.

    use tandem_history::History;

    use super::*;
    use crate::nemesis::FaultKind;
    use crate::nodes::Edge;
    use crate::observer::{ServerSample, SetSample};
    use crate::relay::Traffic;

    fn at(ms: u64) -> Time {
        Time(1_000_000_000_000 + ms * 1_000_000)
    }

    /// Ten seconds without faults and ten with `faults`; a write every 20 ms while `works` is true.
    fn run(faults: Vec<FaultRecord>, works: impl Fn(u64) -> bool) -> RunTrace {
        let write = |ms: u64| OpSample {
            client: Node::Client(1),
            set: KeySet(0),
            is_write: true,
            sent: at(ms - 1),
            answered: at(ms),
            status: OpStatus::Ok,
        };
        let server = |number| ServerSample {
            number,
            state: tandem_protocol::status::ServerState::Up,
            primary_of: 1,
            secondary_of: 1,
        };
        let set = SetSample {
            members: vec![Node::Server(1), Node::Server(2)],
            redundant: true,
            open: true,
        };
        let status_sample = StatusSample {
            at: at(0),
            servers: Some(vec![server(1), server(2), server(3)]),
            sets: vec![set].into(),
        };
        RunTrace {
            seed: 1,
            key_sets: 1,
            voters: Vec::new(),
            begin: at(0),
            baseline_end: at(10_000),
            chaos_end: at(20_000),
            end: at(20_000),
            is_timed: true,
            grace: Span::from_millis(200),
            faults,
            damage: crate::nemesis::disk_damage::DamageCoverage::default(),
            cuts: None,
            not_tried: None,
            samples: (20..20_000).step_by(20).filter(|&it| works(it)).map(write).collect(),
            statuses: vec![status_sample],
            recoveries: Vec::new(),
            traffic: Traffic::default(),
            history: History::default(),
            apps: None,
        }
    }

    fn fault(nodes: Vec<Node>, edges: Vec<Edge>, from: u64, to: u64) -> FaultRecord {
        let fault = FaultRecord::example(FaultKind::Cut, nodes, at(from), Some(at(to)));
        FaultRecord { edges, ..fault }
    }

    fn analyzed(trace: &RunTrace) -> (Analysis, Vec<String>) {
        let failure_log = FailureLog::default();
        let analysis = analyze(trace, &failure_log);
        (analysis, failure_log.all())
    }

    #[test]
    fn an_available_run_passes() {
        let (analysis, failures) = analyzed(&run(Vec::new(), |_| true));
        assert_eq!(failures, Vec::<String>::new());
        assert_eq!(analysis.served, Availability { demanded: 10, ..Availability::default() });
        assert!((analysis.baseline_per_s - 50.0).abs() < 1.0);
        assert_eq!(analysis.outages, []);
    }

    #[test]
    fn a_run_without_responses_fails() {
        let (_, failures) = analyzed(&run(Vec::new(), |ms| ms < 10_000));
        assert_eq!(failures.len(), 2, "{failures:?}");
    }

    #[test]
    fn an_unavailable_second_fails_the_run_unless_a_fault_explains_it() {
        let silent = |ms: u64| !(14_000..15_000).contains(&ms);
        let starved = |faults| analyzed(&run(faults, silent)).0.served.starved;
        let [one, two, three] = [1, 2, 3].map(Node::Server);
        assert_eq!(starved(Vec::new()), 1);
        // Faults of the members, of their link, or of the only client explain it.
        assert_eq!(starved(vec![fault(vec![two], vec![], 14_000, 14_500)]), 0);
        assert_eq!(starved(vec![fault(vec![], vec![Edge::new(one, two)], 11_500, 12_500)]), 0);
        let near = Edge::new(one, Node::Client(1));
        assert_eq!(starved(vec![fault(vec![], vec![near], 13_000, 14_000)]), 0);
        // Faults do not explain it if they are long over, hit other nodes or only the metaserver,
        // or do not block.
        assert_eq!(starved(vec![fault(vec![two], vec![], 9_000, 10_500)]), 1);
        assert_eq!(starved(vec![fault(vec![three], vec![], 14_000, 14_500)]), 1);
        assert_eq!(starved(vec![fault(vec![Node::Meta], vec![], 13_000, 15_000)]), 1);
        let far = Edge::new(one, Node::Meta);
        assert_eq!(starved(vec![fault(vec![], vec![far], 13_000, 15_000)]), 1);
        let slow = fault(vec![], vec![Edge::new(one, two)], 13_000, 15_000);
        assert_eq!(starved(vec![FaultRecord { kind: FaultKind::Delay, ..slow }]), 1);
        // The repair of an earlier fault waits while the metaservers lose packets.
        let lossy = FaultRecord {
            kind: FaultKind::Loss,
            ..fault(vec![Node::Meta], vec![], 10_000, 12_000)
        };
        assert_eq!(starved(vec![lossy.clone()]), 1);
        assert_eq!(starved(vec![fault(vec![two], vec![], 9_000, 10_500), lossy]), 0);
        let failures = analyzed(&run(Vec::new(), silent)).1;
        assert!(failures[0].ends_with("first at 14.0 s"), "{failures:?}");
    }

    #[test]
    fn packet_loss_excuses_only_an_election_between_the_remaining_voters() {
        let [one, two, three] = [1, 2, 3].map(Node::Server);
        let starved = |edge, loss_from| {
            let loss = fault(vec![Node::Meta], vec![edge], loss_from, 12_000);
            let kill = fault(vec![two, Node::Meta], vec![], 9_000, 10_500);
            let faults = vec![kill, FaultRecord { kind: FaultKind::Loss, ..loss }];
            let trace = run(faults, |ms| !(14_000..15_000).contains(&ms));
            analyzed(&RunTrace { voters: vec![one, two, three], ..trace }).0.served.starved
        };
        assert_eq!(starved(Edge::new(one, three), 10_000), 0);
        assert_eq!(starved(Edge::new(one, two), 10_000), 1, "the other two are a healthy majority");
        assert_eq!(starved(Edge::new(one, Node::Client(1)), 10_000), 1);
        assert_eq!(starved(Edge::new(one, three), 11_000), 1, "all voters were back");
    }

    #[test]
    fn a_history_that_is_not_linearizable_fails_the_run() {
        let line = |process: u64, op: &str, arg: &str, result: &str, ns: u64| {
            format!(
                "{{\"process\":{process},\"op\":\"{op}\",\"key\":\"k\",\"arg\":{arg},\"result\":\
                 {result},\"revision\":null,\"position\":null,\"invoke_ns\":{ns},\"return_ns\":\
                 {},\"outcome\":\"ok\"}}\n",
                ns + 1
            )
        };
        let mut trace = run(Vec::new(), |_| true);
        let mut text = line(1, "put", "\"a\"", "true", 10) + &line(1, "get", "null", "\"a\"", 20);
        trace.history = History::read(text.as_bytes(), |_| ()).expect("a history");
        assert_eq!(analyzed(&trace).1, Vec::<String>::new());
        text += &line(1, "get", "null", "null", 30);
        trace.history = History::read(text.as_bytes(), |_| ()).expect("a history");
        let (_, failures) = analyzed(&trace);
        assert!(failures.iter().any(|it| it.contains("not linearizable")), "{failures:?}");
    }

    #[test]
    fn a_late_expiration_fails_the_run_unless_a_fault_explains_it() {
        let line = |op: &str, arg: &str, result: &str, ms: u64| {
            let ns = at(ms).0;
            format!(
                "{{\"process\":1,\"op\":\"{op}\",\"key\":\"k\",\"arg\":{arg},\"result\":{result},\
                 \"revision\":[0,1],\"position\":[0,1,1],\"invoke_ns\":{ns},\"return_ns\":{},\
                 \"outcome\":\"ok\"}}\n",
                ns + 1
            )
        };
        let put = line("put", "\"a\",\"lifetime_ms\":500", "true", 10_000);
        let failures = |faults, read: u64| {
            let mut trace = run(faults, |_| true);
            let text = put.clone() + &line("get", "null", "\"a\"", read);
            trace.history = History::read(text.as_bytes(), |_| ()).expect("a history");
            analyzed(&trace).1.len()
        };
        assert_eq!(failures(Vec::new(), 11_000), 0, "not long after");
        assert_eq!(failures(Vec::new(), 14_000), 1);
        let cut = fault(vec![], vec![Edge::new(Node::Server(1), Node::Server(2))], 11_000, 13_000);
        assert_eq!(failures(vec![cut], 14_000), 0);
    }

    #[test]
    fn an_outage_is_attributed_to_its_fault() {
        let of_server = |kind, from, to| {
            FaultRecord::example(kind, vec![Node::Server(1)], at(from), Some(at(to)))
        };
        let faults = vec![
            of_server(FaultKind::Cut, 12_000, 12_100),
            of_server(FaultKind::Pause, 16_000, 16_100),
            of_server(FaultKind::Loss, 16_050, 16_300),
        ];
        let silent = [5_000..5_500, 12_010..12_600, 12_800..13_000, 16_010..17_000];
        let mut trace = run(faults, |ms| !silent.iter().any(|it| it.contains(&ms)));
        // An operation in flight when the load stops is not an outage.
        trace.samples.push(OpSample { sent: at(19_990), answered: at(20_400), ..trace.samples[0] });
        let (analysis, _) = analyzed(&trace);
        let causes: Vec<&str> = analysis.outages.iter().map(|it| it.cause).collect();
        assert_eq!(causes, ["none", "cut", "cut", "several"]);
        let longest = longest(&analysis.outages);
        assert_eq!(longest["cut"].length(), Span::from_millis(600));
        assert!(longest["several"].length() >= Span::from_millis(990));
    }
}
