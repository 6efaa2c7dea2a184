//! Goal: no random world violates an invariant, the worlds exercise every feature, and a seed
//! always gives the same run.
//! Method: seeded worlds of the simulator. `tools/simulate` runs many more of them.
//!
//! `TANDEM_SEED` names the first seed, `TANDEM_SEEDS` the number of seeds; `TANDEM_TRACE=1` prints
//! the events of a failing run.

use tandem_protocol::records::PlannedCause;
use tandem_sim::faults::Fault;
use tandem_sim::random::features::{Feature, Features};
use tandem_sim::stats::counts::{Count, Counts};
use tandem_sim::{SimulationOptions, SimulationReport, simulate, simulate_maintenance};

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Runs `count` seeds, which must hold every invariant and make progress.
fn run(count: u64, options: SimulationOptions) -> Vec<SimulationReport> {
    let (first, count) = (number("TANDEM_SEED", 1), number("TANDEM_SEEDS", count));
    let options =
        SimulationOptions { hash: false, text: number("TANDEM_TRACE", 0) != 0, ..options };
    let reports: Vec<SimulationReport> =
        (first..first + count).map(|it| simulate(it, options)).collect();
    for report in &reports {
        assert!(report.violation.is_none(), "{}\n{report}", report.text);
    }
    assert!(sum(&reports, |it| it.failovers) >= 10 * count, "the faults cause too few failovers");
    assert!(sum(&reports, |it| it.operations) >= 100 * count, "too few operations complete");
    reports
}

/// Runs one seed, which must hold every invariant.
fn run_seed(seed: u64, options: SimulationOptions) -> SimulationReport {
    let report = simulate(seed, SimulationOptions { hash: false, ..options });
    assert!(report.violation.is_none(), "{report}");
    report
}

fn sum(reports: &[SimulationReport], of: impl Fn(&SimulationReport) -> u64) -> u64 {
    reports.iter().map(of).sum()
}

fn only(features: impl IntoIterator<Item = Feature>) -> SimulationOptions {
    SimulationOptions {
        with: features.into_iter().collect(),
        without: Features::ALL,
        ..SimulationOptions::default()
    }
}

#[test]
fn worlds_with_drawn_features_hold_every_invariant() {
    run(12, SimulationOptions::default());
}

#[test]
fn worlds_with_all_features_exercise_each_of_them() {
    let options = SimulationOptions { with: Features::ALL, ..SimulationOptions::default() };
    let mut counts = Counts::default();
    for report in run(10, options) {
        counts.merge(&report.counts);
    }
    let expected = Count::ALL.into_iter().filter(|it| *it != Count::WatchRestartsWithAmpleHistory);
    // Only later seeds damage logs.
    let expected = expected.filter(|count| *count != Count::LogsDamaged);
    // The tests of `tandem-simulate` check the counters of the sidecars, which it links.
    let expected = expected.take_while(|count| *count != Count::RedisReplies);
    // The rarest situations occur in one of several worlds, and any change moves them to others.
    let mut further_seeds = 11..=50;
    for count in expected {
        while counts.of(count) == 0 {
            let Some(seed) = further_seeds.next() else {
                panic!("no {} in any world", count.name())
            };
            counts.merge(&run_seed(seed, options).counts);
        }
    }
}

#[test]
fn worlds_with_damaged_logs_hold_every_invariant() {
    for power_cuts in [0, 6] {
        let options = SimulationOptions { power_cuts, ..only([Feature::Images]) };
        let is_damaged =
            (820..840).any(|seed| run_seed(seed, options).counts.of(Count::LogsDamaged) > 0);
        assert!(is_damaged, "no log was damaged with {power_cuts} power cuts");
    }
}

#[test]
fn watches_with_ample_history_rarely_restart() {
    let reports = run(12, only([Feature::Watches]));
    let failovers = sum(&reports, |it| it.failovers);
    let restarts = sum(&reports, |it| it.counts.of(Count::WatchRestartsWithAmpleHistory));
    assert!(restarts * 20 <= failovers, "{restarts} restarts in {failovers} failovers");
}

#[test]
fn power_cuts_violate_no_invariant() {
    let reports = run(5, SimulationOptions { power_cuts: 20, ..SimulationOptions::default() });
    let cuts = sum(&reports, |it| it.power_cuts);
    assert!(cuts >= 10 * reports.len() as u64, "only {cuts} power cuts");
}

#[test]
fn full_and_drained_servers_give_up_replicas() {
    let reports = run(4, only([Feature::Space, Feature::Moves]));
    for milestone in ["let go", "unplaced"] {
        let count = sum(&reports, |it| it.coverage.milestones(milestone));
        assert!(count >= 3, "'{milestone}' happened only {count} times");
    }
}

#[test]
fn counts_are_linearizable() {
    run(3, only([Feature::Counts, Feature::CrossShard]));
}

#[test]
fn old_disk_images_violate_no_invariant() {
    let reports = run(12, only([Feature::Images]));
    let is_clone = |fault: &Fault| matches!(fault, Fault::Clone(_));
    let clones = sum(&reports, |it| it.injected.iter().filter(|it| is_clone(&it.1)).count() as u64);
    assert!(clones >= reports.len() as u64, "only {clones} clones were started");
    assert!(sum(&reports, |it| it.clones) >= 1, "no clone was admitted");
    // Diverged histories are rare, and any change of the protocol moves them to other seeds.
    let diverges = |seed| run_seed(seed, only([Feature::Images])).diverged > 0;
    let is_found = sum(&reports, |it| it.diverged) > 0 || (13..=60).any(diverges);
    assert!(is_found, "no histories diverged");
}

/// Runs short worlds, which must hold every invariant.
fn check(seeds: std::ops::Range<u64>, options: SimulationOptions) {
    for seed in seeds {
        run_seed(seed, options);
    }
}

#[test]
fn metaservers_that_commit_by_majority_violate_no_invariant() {
    check(0..16, SimulationOptions { failovers: 20, ..only([Feature::Majority]) });
}

/// Some of these worlds have a fast wall clock.
#[test]
fn the_ttl_clock_survives_power_cuts() {
    check(1..9, SimulationOptions { power_cuts: 5, ..only([]) });
}

/// These worlds end with the loss of a host. With standbys, no server is spawned.
#[test]
fn the_replicas_of_a_lost_host_are_replaced() {
    let features = [Feature::Rebuild, Feature::Revive, Feature::Standbys];
    check(1..4, SimulationOptions { failovers: 1, ..only(features) });
}

#[test]
fn maintenance_counts_each_crash_and_nothing_else() {
    let first = number("TANDEM_SEED", 1);
    let run = |seed| simulate_maintenance(seed).unwrap_or_else(|it| panic!("seed {seed}: {it}"));
    let reports: Vec<_> = (first..first + number("TANDEM_SEEDS", 8)).map(run).collect();
    assert!(reports.iter().any(|it| it.failures > 0), "no server crashed");
    for cause in PlannedCause::ALL {
        assert!(reports.iter().any(|it| it.planned_totals.contains_key(&cause)), "no {cause:?}");
    }
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let seed = number("TANDEM_SEED", 3);
    let short = SimulationOptions { failovers: 50, ..SimulationOptions::default() };
    let all = SimulationOptions { with: Features::ALL, ..short };
    for options in [short, all, SimulationOptions { power_cuts: 5, ..all }] {
        let (one, two) = (simulate(seed, options), simulate(seed, options));
        assert_eq!((one.hash, one.steps), (two.hash, two.steps));
        assert_ne!(one.hash, simulate(seed + 1, options).hash);
    }
}
