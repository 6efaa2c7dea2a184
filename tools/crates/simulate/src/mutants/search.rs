//! The search for one mutant: first the check that is known to find it, then all tests and seeds.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;

use tandem_os::clock;
use tandem_protocol::mutants::{Mutant, plant};
use tandem_protocol::time::Span;
use tandem_sim::SimulationOptions;
use tandem_sim::random::features::{Feature, Features};
use tandem_simulate::simulate;

use crate::kills::{Kill, KillSite};
use crate::programs::TestPrograms;
use crate::report::MutantResult;

/// The name for an assertion of a state machine, as a check.
const ASSERTION: &str = "assertion";

/// The name for an ordinary test, as a check.
const TEST: &str = "test";

/// The bugs that only a world with collections can reveal.
const NEED_COLLECTIONS: &[Mutant] = &[
    Mutant::UncommittedPagesIgnored,
    Mutant::PagesNotResolved,
    Mutant::CollectionIdReused,
    Mutant::CollectionIdUnreserved,
    Mutant::SliceUnbounded,
    Mutant::HeaderNotValidated,
    Mutant::PopNotDeduplicated,
    Mutant::PopRefusedWhenFull,
    Mutant::GarbageUncommitted,
    Mutant::GarbageNotResumed,
    Mutant::LivePagesDetached,
    Mutant::OverwrittenNotCollected,
    Mutant::WakeUpLost,
    Mutant::MessageOvertakes,
    Mutant::PublisherWaitsOutOfOrder,
    Mutant::MessageEvictedSilently,
    Mutant::MessagesNotBackfilled,
];

/// The bugs of the sidecar.
const NEED_REDIS: &[Mutant] = &[
    Mutant::ScriptsShareRecordSet,
    Mutant::BacklogRuns,
    Mutant::RemovalTimesOut,
    Mutant::AttemptOutlivesClient,
    Mutant::PopNotPushedBack,
    Mutant::OversizedWriteSkipped,
    Mutant::TrackingUnchecked,
    Mutant::ScanSkipsKeySet,
];

/// The bugs of staged transactions, moves, paged values and scripts.
const NEED_STAGING: &[Mutant] = &[
    Mutant::PartNumberUnchecked,
    Mutant::LostUploadIgnored,
    Mutant::PartsConfirmedEarly,
    Mutant::KeyResolvedBeforePages,
    Mutant::MovedPagesDetached,
    Mutant::ConversionDropsContent,
    Mutant::ExtensionDropped,
    Mutant::ScriptPassesLock,
    Mutant::ScriptIgnoresUncommitted,
    Mutant::QueuedStepsLost,
    Mutant::PredictionUnchecked,
    Mutant::CopyNotUpdated,
    Mutant::OpenPagesLost,
    Mutant::UnreadDeleteLost,
    Mutant::MergedPopLost,
    Mutant::OpenCollectionStale,
    Mutant::CachedKeyNotRead,
    Mutant::ResolvedBeforeCommit,
    Mutant::ImportUnfenced,
    Mutant::ImportIgnoresExpiry,
];

/// These features slow a run down, so a run has them only if its bug needs them.
const SPECIAL_FEATURES: &[Feature] = {
    use Feature::*;
    &[
        Collections,
        Replication,
        Counts,
        Backpressure,
        Redis,
        Staging,
        Majority,
        Caches,
        Users,
        Draining,
        Damage,
        Liveness,
        Namespaces,
        FieldTtls,
    ]
};

/// The features that every run with `mutant` has. Its seed draws the others.
fn needed_features(mutant: Mutant) -> Features {
    use Feature::*;
    let features: &[Feature] = match mutant {
        Mutant::RegistrationAwaitsDamaged => &[Liveness, Damage, Standbys, CrossShard],
        Mutant::FloorNotRepeated => &[Replication],
        Mutant::CountIncludesWindow | Mutant::CountPassesIntent => &[Counts, CrossShard],
        Mutant::ResyncPauseIgnored | Mutant::ResyncNotResumed => &[Backpressure],
        Mutant::EvictsProtectedKey | Mutant::EvictsLeasedKey | Mutant::EvictsKeyWithoutTtl => {
            &[Caches, Leases, Updates]
        }
        Mutant::ExpiredFieldRead | Mutant::FieldsNotIndexed | Mutant::FieldsExpireEarly => {
            &[Collections, CrossShard, FieldTtls]
        }
        Mutant::AuthKeepsIdentity | Mutant::FunctionCopyKept | Mutant::SubscribersNotResent => {
            &[Redis, Users]
        }
        Mutant::NamespaceFeedsSplit | Mutant::ReplyOvertakesInvalidation => &[Redis, Namespaces],
        Mutant::DrainsWithoutLimit => &[Redis, Draining, Space],
        Mutant::FollowerSpaceIgnored | Mutant::IntentsClaimNoSpace => &[Staging, CrossShard, Space],
        Mutant::WatchSplitsTransaction | Mutant::WatchStartsInTransaction => {
            &[Staging, CrossShard, Watches]
        }
        Mutant::DamagedRowsServed
        | Mutant::DamageNotCopied
        | Mutant::RepairUndoesWrites
        | Mutant::RepairFromOlderState
        | Mutant::LostChangeIgnored
        | Mutant::FormerMemberIgnored
        | Mutant::DivergenceIgnored => &[Damage],
        _ if NEED_STAGING.contains(&mutant) => &[Staging, CrossShard, Collections, Redis],
        _ if NEED_REDIS.contains(&mutant) => &[Redis],
        _ if NEED_COLLECTIONS.contains(&mutant) => &[Collections, CrossShard],
        _ => &[],
    };
    features.iter().copied().collect()
}

/// The limits of a search, and its first seed.
#[derive(Clone, Copy, Debug)]
pub struct SearchLimits {
    pub first: u64,
    pub seconds: u64,
    /// Power cuts of each run.
    pub power_cuts: u64,
}

/// The name of the broken property, and how it was broken.
type Broken = Option<(String, String)>;

/// Runs `act` in this thread, with the bug if there is one.
fn with(mutant: Option<Mutant>, act: impl FnOnce() -> Broken) -> Broken {
    plant(mutant);
    let ended = catch_unwind(AssertUnwindSafe(act));
    plant(None);
    ended.unwrap_or_else(|panic| {
        let message = panic.downcast_ref::<String>().cloned();
        let message = message.or_else(|| panic.downcast_ref::<&str>().map(|it| (*it).to_owned()));
        Some((ASSERTION.to_owned(), message.unwrap_or_default()))
    })
}

fn run_seed(features: Features, seed: u64, power_cuts: u64) -> Broken {
    let usual = SimulationOptions { hash: false, text: false, ..SimulationOptions::default() };
    let without = SPECIAL_FEATURES.iter().copied().collect();
    let report = simulate(seed, SimulationOptions { power_cuts, with: features, without, ..usual });
    report.violation.map(|it| (it.invariant.to_owned(), it.message))
}

/// The ordinary tests and the simulator's random worlds.
pub struct Checks {
    programs: TestPrograms,
    limits: SearchLimits,
    /// The worlds that have passed without a bug. Many kills have the same seed.
    sound_worlds: Mutex<Vec<(Features, u64)>>,
}

impl Checks {
    pub fn new(programs: TestPrograms, limits: SearchLimits) -> Checks {
        Checks { programs, limits, sound_worlds: Mutex::default() }
    }

    /// Runs the check at `site` with the bug, and then without it. None if it misses the bug.
    fn try_site(&self, mutant: Mutant, site: KillSite) -> Option<MutantResult> {
        let ((check, message), alarm) = match &site {
            KillSite::Seed { seed, .. } => {
                let world = (needed_features(mutant), *seed);
                let run = || run_seed(world.0, *seed, self.limits.power_cuts);
                let broken = with(Some(mutant), run)?;
                let sound_worlds = || self.sound_worlds.lock().expect("its holders do not panic");
                let is_known = sound_worlds().contains(&world);
                let alarm = if is_known { None } else { with(None, run) };
                sound_worlds().extend(alarm.is_none().then_some(world));
                (broken, alarm.map(|(check, message)| format!("{check}: {message}")))
            }
            KillSite::Test(path) => {
                let message = self.programs.run(path, Some(mutant))?.err()?;
                ((TEST.to_owned(), message), self.programs.run(path, None)?.err())
            }
        };
        Some(MutantResult { alarm, ..MutantResult::killed(mutant, Kill { check, site }, message) })
    }

    /// Replays the known kill of `mutant`. None if there is none, or if it misses the bug.
    pub fn replay(&self, mutant: Mutant, kill: Option<&Kill>) -> Option<MutantResult> {
        self.try_site(mutant, kill?.site.clone())
    }

    /// Searches the tests and the seeds for `mutant`. A check that also fails without the bug
    /// proves nothing, and is skipped.
    pub fn search(&self, mutant: Mutant, known: Option<&Kill>) -> MutantResult {
        let kills = |site| self.try_site(mutant, site).filter(MutantResult::is_killed);
        let in_tests = || self.programs.failures(mutant).map(KillSite::Test).find_map(kills);
        let mut tried = 0;
        let mut in_seeds = || {
            let deadline = clock::now() + Span::from_millis(self.limits.seconds * 1_000);
            (self.limits.first..).take_while(|_| clock::now() < deadline).find_map(|seed| {
                tried += 1;
                kills(KillSite::Seed { seed, tried })
            })
        };
        // A kill by a seed also shows that an invariant of the simulator can fail, so it is kept
        // if possible.
        let found = match known {
            Some(Kill { site: KillSite::Seed { .. }, .. }) => in_seeds().or_else(in_tests),
            _ => in_tests().or_else(in_seeds),
        };
        found.unwrap_or_else(|| MutantResult::survivor(mutant, tried))
    }
}
