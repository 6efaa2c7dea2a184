//! The parameters that a seed determines: the world's settings, and the probability of each kind of
//! fault.
//!
//! Every seed draws its own probabilities (swarm testing), so that runs differ in kind and not only
//! in detail. One run has no message loss and many kills; the next has pauses and slow disks.

use tandem_protocol::limits::{INLINE_BYTES_MIN, ServerLimits};
use tandem_protocol::message::{KeyRules, OnPending};
use tandem_protocol::time::Span;
use tandem_protocol::timing::{DRIFT_PPM, Timing};
use tandem_protocol::types::Key;

use crate::WorldSettings;
use crate::clients::transactions::HostFaults;
use crate::faults::FaultCategory;
use crate::network::NetworkSettings;
use crate::random::features::{Feature, Features};
use crate::rng::Rng;
use crate::world::clock::Rates;

/// The length of a run, and the data that is recorded.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct SimulationOptions {
    /// The fault phase ends after this many failovers.
    pub failovers: u64,
    /// If not zero, the fault phase ends after this many power cuts instead, and all servers are
    /// durable.
    pub power_cuts: u64,
    /// Features that the world has whatever its seed draws.
    pub with: Features,
    /// Features that the seed may not draw. `with` takes precedence.
    pub without: Features,
    /// The longest fault phase, in virtual time.
    pub fault_phase_max: Span,
    /// The time after the last fault within which the cluster must heal.
    pub heal_max: Span,
    /// A run with more inputs than this counts as a livelock.
    pub steps_max: u64,
    /// Identify the run by a hash of every input, which costs time.
    pub hash: bool,
    /// Keep the text of the trace.
    pub text: bool,
}

impl Default for SimulationOptions {
    fn default() -> SimulationOptions {
        SimulationOptions {
            failovers: 200,
            power_cuts: 0,
            with: Features::NONE,
            without: Features::NONE,
            fault_phase_max: Span::from_millis(200_000),
            heal_max: Span::from_millis(60_000),
            steps_max: 3_000_000,
            hash: true,
            text: false,
        }
    }
}

/// Draws the settings of a world.
pub(super) fn draw_settings(rng: &mut Rng, features: Features) -> WorldSettings {
    let copies = rng.between(2, 3) as u16;
    let servers = copies + [1, 1, 2][rng.below(3) as usize];
    let key_sets = [1, 2, 3, 4, 6, 8][rng.below(6) as usize];
    let delay_min = Span::from_micros(rng.between(20, 200));
    let network = NetworkSettings {
        delay_min,
        delay_max: delay_min + Span::from_micros(rng.between(10, 2_000)),
        tail_ppm: [0, 1_000, 20_000][rng.below(3) as usize],
        tail_max: Span::from_millis(rng.between(5, 150)),
        drop_ppm: [0, 0, 10_000, 200_000][rng.below(4) as usize],
        duplicate_ppm: [0, 50_000][rng.below(2) as usize],
        late_ppm: one_of(rng, [0, 5_000, 50_000]),
        idle: Span::from_millis([300, 1_000, 3_000][rng.below(3) as usize]),
        reconnect_max: Span::from_millis([50, 200][rng.below(2) as usize]),
    };
    let timing = draw_timing(rng);
    let rules = draw_key_rules(rng, key_sets);
    WorldSettings {
        spawn: rng.chance(600_000)
            && !features.has(Feature::Standbys)
            && !features.has(Feature::Majority),
        durable: rng.chance(400_000) || features.has(Feature::Images),
        idle_after: features.has(Feature::Idle).then(|| timing.suspect.scaled(2, 1)),
        key_rules: if features.has(Feature::KeyRules) { rules } else { KeyRules::default() },
        min_write_copies: if rng.chance(150_000) { 2 } else { 1 },
        timing,
        limits: draw_limits(rng, features),
        network,
        disk_min: Span::from_micros(50),
        disk_max: Span::from_micros([100, 5_000, 50_000][rng.below(3) as usize]),
        store_max: Span::from_micros([0, 0, 200, 5_000][rng.below(4) as usize]),
        slow_reads_ppm: if features.has(Feature::SlowReads) {
            one_of(rng, [20_000, 300_000])
        } else {
            0
        },
        rates: draw_rates(rng),
        tick_late: Span::from_micros([0, 1_000, 10_000][rng.below(3) as usize]),
        replace_after: Span::from_millis([300, 2_000][rng.below(2) as usize]),
        ..WorldSettings::quiet(servers, copies, key_sets)
    }
}

/// Draws the default timing, or one with the shortest safe grace period. The latter exposes any
/// mistake in the drift margin, or in the time from which a member counts its promise.
fn draw_timing(rng: &mut Rng) -> Timing {
    if rng.chance(400_000) {
        return Timing::default();
    }
    let lease = Span::from_millis([60, 150][rng.below(2) as usize]);
    Timing::new(lease.scaled(1, 3), lease, Timing::grace_floor(lease))
}

/// Each limit is the default or tiny, so that windows and queues fill, copies and scans take many
/// pages, and duplicate records are forgotten.
fn draw_limits(rng: &mut Rng, features: Features) -> ServerLimits {
    let usual = ServerLimits::default();
    // Every failover skips this many ops, so the default would take most of a run's time.
    let early_ops_max =
        if rng.chance(30_000) { usual.primary_only_ops_max } else { one_of(rng, [1, 2, 4, 12]) };
    let has_primary_only_writes =
        features.has(Feature::PrimaryOnly) || features.has(Feature::KeyRules);
    let history = usual.watch_history_bytes_max;
    let pages_values = features.has(Feature::Staging) && features.has(Feature::Redis);
    ServerLimits {
        value_bytes_max: if pages_values { INLINE_BYTES_MIN } else { usual.value_bytes_max },
        paged_bytes_max: if pages_values { usual.value_bytes_max } else { 0 },
        primary_only_ops_max: if has_primary_only_writes || rng.chance(200_000) {
            early_ops_max
        } else {
            0
        },
        recent_deletes_max: one_of(rng, [usual.recent_deletes_max, 0, 4, 16]),
        watch_history_bytes_max: one_of(rng, [history, history, 1, 300, 2_000, 10_000]),
        window_ops_max: one_of(rng, [usual.window_ops_max, usual.window_ops_max, 2, 6]),
        window_bytes_max: one_of(rng, [usual.window_bytes_max, usual.window_bytes_max, 64]),
        queue_requests_max: one_of(rng, [usual.queue_requests_max, usual.queue_requests_max, 4]),
        dedup_records_max: one_of(rng, [usual.dedup_records_max, 12]),
        recent_dedup_records_max: 14,
        expiries_bytes_max: one_of(rng, [usual.expiries_bytes_max, usual.expiries_bytes_max, 1]),
        learner_lag_ops_max: one_of(rng, [usual.learner_lag_ops_max, 8]),
        chunk_bytes_max: one_of(rng, [usual.chunk_bytes_max, 16]),
        chunk_items_max: one_of(rng, [usual.chunk_items_max, 1, 2]),
        changes_items_max: one_of(rng, [usual.changes_items_max, 1, 2]),
        chunks_in_flight_max: one_of(rng, [usual.chunks_in_flight_max, 1]),
        prepare_bytes_max: one_of(rng, [usual.prepare_bytes_max, 64]),
        page_items_max: one_of(rng, [usual.page_items_max, 1, 2]),
        page_bytes_max: one_of(rng, [usual.page_bytes_max, 1, 24]),
        datagram_sets_max: one_of(rng, [usual.datagram_sets_max, usual.datagram_sets_max, 2]),
        intents_max: one_of(rng, [usual.intents_max, usual.intents_max, 2]),
        outcomes_bytes_max: one_of(
            rng,
            [usual.outcomes_bytes_max, usual.outcomes_bytes_max, 4_000],
        ),
        outcome_timeout: Span::from_millis(2_000),
        leases_bytes_max: one_of(rng, [usual.leases_bytes_max, usual.leases_bytes_max, 2_000]),
        index_page_rows_max: one_of(rng, [usual.index_page_rows_max, 1, 2]),
        // Few elements then make a deep tree.
        collection_page_entries_max: 4,
        slice_work_max: one_of(rng, [1, 4, 20, 60]),
        intent_part_rows_max: if features.has(Feature::Staging) {
            one_of(rng, [1, 1, 3, usual.intent_part_rows_max])
        } else {
            usual.intent_part_rows_max
        },
        ..usual
    }
}

pub(super) fn one_of<T: Copy, const N: usize>(rng: &mut Rng, choices: [T; N]) -> T {
    choices[rng.below(N as u64) as usize]
}

/// A rule for all keys or for the keys of one key set, and sometimes an exception within it.
fn draw_key_rules(rng: &mut Rng, key_sets: u16) -> KeyRules {
    let set = rng.below(key_sets.into());
    let prefix = if rng.chance(600_000) { String::new() } else { format!("{set}/") };
    let on_pending = one_of(rng, [OnPending::Wait, OnPending::Refuse]);
    let exception = rng.chance(500_000).then(|| (Key::from(format!("{set}/0")), None));
    KeyRules([(Key::from(prefix), Some(on_pending))].into_iter().chain(exception).collect())
}

fn draw_rates(rng: &mut Rng) -> Rates {
    match rng.below(3) {
        0 => Rates::Exact,
        1 => Rates::Within(DRIFT_PPM),
        _ => Rates::Extreme(DRIFT_PPM),
    }
}

/// The probabilities of one seed.
#[derive(Clone, Debug)]
pub(super) struct Swarm {
    /// Longest pause between full redundancy and the next kill or stop.
    pub rest_max: Span,
    /// Longest pause between faults of other kinds by time.
    pub gap_max: Span,
    /// The probability that a milestone triggers a fault, in parts per million.
    pub aim_ppm: u64,
    /// The probability that an untargeted fault hits the metaserver, in parts per million.
    pub meta_ppm: u64,
    pub freeze_max: Span,
    pub cut_max: Span,
    pub down_max: Span,
    /// Shares of the kinds, in the order of `FaultCategory::ALL`.
    pub shares: [u64; FaultCategory::ALL.len()],
    /// The number of client operations per failover.
    pub operations: u64,
    /// Keys per key set. There are few, so that operations conflict.
    pub keys: usize,
    pub think_max: Span,
    pub timeout: Span,
    pub reads_ppm: u64,
    pub batches_ppm: u64,
    pub hot_ppm: u64,
    pub host_faults: HostFaults,
}

impl Swarm {
    pub(super) fn draw(rng: &mut Rng) -> Swarm {
        let mut shares = [0; FaultCategory::ALL.len()];
        for share in &mut shares {
            *share = [0, 1, 4][rng.below(3) as usize];
        }
        shares[0] = shares[0].max(1);
        Swarm {
            rest_max: Span::from_millis([1, 20, 100][rng.below(3) as usize]),
            gap_max: Span::from_millis([100, 500, 4_000][rng.below(3) as usize]),
            aim_ppm: [0, 5_000, 50_000][rng.below(3) as usize],
            meta_ppm: [0, 50_000, 300_000][rng.below(3) as usize],
            freeze_max: Span::from_millis([50, 300, 1_200][rng.below(3) as usize]),
            cut_max: Span::from_millis([50, 300, 1_500][rng.below(3) as usize]),
            down_max: Span::from_millis([20, 100, 600][rng.below(3) as usize]),
            shares,
            operations: 48,
            keys: one_of(rng, [2, 2, 4]),
            think_max: Span::from_millis([2, 10, 40][rng.below(3) as usize]),
            timeout: Span::from_millis(rng.between(200, 4_000)),
            reads_ppm: rng.between(200_000, 700_000),
            batches_ppm: one_of(rng, [150_000, 400_000, 700_000]),
            hot_ppm: one_of(rng, [0, 300_000, 800_000]),
            host_faults: HostFaults {
                crash_ppm: one_of(rng, [0, 1_000, 10_000]),
                pause_ppm: one_of(rng, [0, 3_000, 30_000]),
                cancel_ppm: one_of(rng, [0, 3_000]),
            },
        }
    }
}
