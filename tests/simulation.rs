//! Goal: under faults of all kinds no run breaks a property, and a seed always gives the same run.
//! Method: seeded worlds of the simulator; a failing seed is printed with the command that runs it
//! again.
//!
//! `TANDEM_SEED` names the first seed, `TANDEM_SEEDS` the number of seeds; `TANDEM_TRACE=1` prints
//! the events of a failing run.

use tandem::protocol::time::Time;
use tandem::sim::coverage::Coverage;
use tandem::sim::faults::Fault;
use tandem::sim::random::simulate_with;
use tandem::sim::{Options, Report, simulate};

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

fn options() -> Options {
    Options { text: number("TANDEM_TRACE", 0) != 0, ..Options::default() }
}

fn demand_whole(report: &Report) {
    assert!(report.violation.is_none(), "{}\n{report}", report.text);
}

#[test]
fn many_seeds_break_no_property() {
    let (first, count) = (number("TANDEM_SEED", 1), number("TANDEM_SEEDS", 20));
    let mut coverage = Coverage::default();
    let (mut failovers, mut operations) = (0, 0);
    let mut broken = Vec::new();
    for seed in first..first + count {
        let report = simulate(seed, Options { text: false, ..options() });
        println!("{report}");
        coverage.add(&report.coverage);
        failovers += report.failovers;
        operations += report.operations;
        if report.violation.is_some() {
            broken.push(report);
        }
    }
    println!("{failovers} failovers, {operations} operations\n{coverage}");
    for report in &broken {
        println!("{report}");
    }
    assert!(broken.is_empty(), "{} of {count} seeds broke a property", broken.len());
    assert!(failovers >= count, "hardly any failover: the faults miss their mark");
    assert!(operations >= 100 * count, "hardly any operation: the clients do not get through");
}

#[test]
fn power_cuts_break_no_property() {
    let (mut cuts, mut operations) = (0, 0);
    // The last seed draws only power cuts, each of which raises every key set's epoch a few times.
    for seed in (1..=4).chain([3371]) {
        let report = simulate(seed, Options { power_cuts: 20, ..options() });
        demand_whole(&report);
        cuts += report.power_cuts;
        operations += report.operations;
    }
    assert!(cuts >= 100, "the power went {cuts} times only");
    assert!(operations >= 10 * cuts, "hardly any operation: the clients do not get through");
}

#[test]
fn servers_that_fill_up_break_no_property() {
    let (mut failovers, mut moves) = (0, 0);
    for seed in 1..=6 {
        let report = simulate(seed, Options { space: true, ..options() });
        demand_whole(&report);
        failovers += report.failovers;
        moves += report.coverage.moments("let go");
    }
    assert!(failovers >= 6, "hardly any failover: the faults miss their mark");
    assert!(moves >= 10, "hardly anything moves: {moves}");
}

#[test]
fn moves_of_key_sets_break_no_property() {
    let (mut failovers, mut moves, mut copies) = (0, 0, 0);
    for seed in 1..=6 {
        let report = simulate(seed, Options { moves: true, ..options() });
        demand_whole(&report);
        failovers += report.failovers;
        moves += report.coverage.moments("unplaced");
        let more = |it: &&(Time, Fault)| matches!(it.1, Fault::Copies(_));
        copies += report.strikes.iter().filter(more).count();
    }
    assert!(failovers >= 6, "hardly any failover: the faults miss their mark");
    assert!(moves >= 10 && copies >= 10, "hardly anything moves: {moves}, {copies}");
}

#[test]
fn idle_workers_break_no_property() {
    let mut idle = 0;
    for seed in 1..=6 {
        demand_whole(&simulate_with(
            seed,
            Options { idle: true, ..options() },
            None,
            &mut |world| {
                let running = world.servers.values().filter_map(|it| it.running.as_ref());
                idle += running.filter(|it| it.worker.is_idle()).count();
            },
        ));
    }
    assert!(idle >= 1_000, "workers are hardly ever idle: {idle}");
}

#[test]
fn several_metaservers_break_no_property() {
    let (mut failovers, mut takeovers) = (0, 0);
    for seed in 1..=6 {
        let report = simulate(seed, Options { standbys: true, ..options() });
        demand_whole(&report);
        failovers += report.failovers;
        let taken = |it: &&(Time, Fault)| matches!(it.1, Fault::TakeOver(_));
        takeovers += report.strikes.iter().filter(taken).count();
    }
    assert!(failovers >= 6, "hardly any failover: the faults miss their mark");
    assert!(takeovers >= 10, "hardly any takeover: {takeovers}");
}

#[test]
fn disks_that_go_back_in_time_break_no_property() {
    let (mut failovers, mut operations, mut restored, mut parted) = (0, 0, 0, 0);
    let (mut cloned, mut admitted) = (0, 0);
    let (first, count) = (number("TANDEM_SEED", 1), number("TANDEM_SEEDS", 6));
    for seed in first..first + count {
        let report = simulate(seed, Options { images: true, ..options() });
        println!("{report}");
        demand_whole(&report);
        failovers += report.failovers;
        operations += report.operations;
        parted += report.parted;
        admitted += report.clones;
        cloned += report.strikes.iter().filter(|(_, it)| matches!(it, Fault::Clone(_))).count();
        restored += report.strikes.iter().filter(|(_, it)| matches!(it, Fault::PutBack(_))).count();
    }
    assert!(failovers >= count, "hardly any failover: the faults miss their mark");
    assert!(operations >= 100 * count, "hardly any operation: the clients do not get through");
    assert!(restored as u64 >= 2 * count, "only {restored} disks were put back");
    assert!(cloned as u64 >= count, "only {cloned} clones were started");
    assert!(admitted >= 1, "no clone was ever let in");
    assert!(parted >= count / 2, "the histories of only {parted} key sets parted");
}

#[test]
fn one_seed_breaks_no_property() {
    demand_whole(&simulate(number("TANDEM_SEED", 1), options()));
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let seed = number("TANDEM_SEED", 3);
    let (cut, full) =
        (Options { power_cuts: 20, ..options() }, Options { space: true, ..options() });
    for options in [options(), cut, full] {
        let (one, two) = (simulate(seed, options), simulate(seed, options));
        assert_eq!((one.hash, one.steps), (two.hash, two.steps));
        assert_ne!(one.hash, simulate(seed + 1, options).hash);
    }
}

/// Regression seeds: each broke a property. A change of the code gives them other runs, so each bug
/// also has a test of its own beside its fix. The seeds stay because they may find it again.
const REGRESSION_SEEDS: [u64; 5] = [1, 25, 182, 421, 711];

#[test]
fn regression_seeds_break_no_property() {
    for seed in REGRESSION_SEEDS {
        demand_whole(&simulate(seed, options()));
    }
}
