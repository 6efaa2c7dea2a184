//! The search for one mutant: first the check that is known to find it, then all cases and seeds.

use std::panic::{AssertUnwindSafe, catch_unwind};

use tandem_os::clock;
use tandem_protocol::mutants::{Mutant, plant};
use tandem_protocol::time::Span;
use tandem_sim::SimulationOptions;
use tandem_sim::random::features::{Feature, Features};
use tandem_simulate::simulate;

use crate::cases;
use crate::kills::{Kill, KillSite};
use crate::report::MutantResult;

/// The name for an assertion of a state machine, as a check.
pub const ASSERTION: &str = "assertion";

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
    ]
};

/// The features that every run with `mutant` has. Its seed draws the others.
fn needed_features(mutant: Mutant) -> Features {
    use Feature::*;
    let features: &[Feature] = match mutant {
        Mutant::FloorNotRepeated => &[Replication],
        Mutant::CountIncludesWindow | Mutant::CountPassesIntent => &[Counts, CrossShard],
        Mutant::ResyncPauseIgnored | Mutant::ResyncNotResumed => &[Backpressure],
        Mutant::EvictsProtectedKey | Mutant::EvictsLeasedKey => &[Caches, Leases, Updates],
        Mutant::AuthKeepsIdentity | Mutant::FunctionCopyKept | Mutant::SubscribersNotResent => {
            &[Redis, Users]
        }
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

fn run_seed(mutant: Mutant, seed: u64, power_cuts: u64) -> Broken {
    let usual = SimulationOptions { hash: false, text: false, ..SimulationOptions::default() };
    let (with, without) = (needed_features(mutant), SPECIAL_FEATURES.iter().copied().collect());
    let report = simulate(seed, SimulationOptions { power_cuts, with, without, ..usual });
    report.violation.map(|it| (it.invariant.to_owned(), it.message))
}

fn run_case(name: &str) -> Broken {
    let case = cases::ALL.iter().find(|it| it.name == name)?;
    (case.run)().err().map(|message| (case.check.to_owned(), message))
}

/// Replays the known kill of `mutant`, with the bug and without it. None if there is no known kill,
/// or if it does not find the bug.
pub fn replay(mutant: Mutant, kill: Option<&Kill>) -> Option<MutantResult> {
    let kill = kill?;
    let act = || match &kill.site {
        KillSite::Seed { seed, .. } => run_seed(mutant, *seed, 0),
        KillSite::Case(name) => run_case(name),
    };
    let sound = with(None, act);
    let broken = with(Some(mutant), act);
    match (sound, broken) {
        (Some((check, message)), _) => Some(MutantResult {
            alarm: Some(format!("{check}: {message}")),
            ..MutantResult::survivor(mutant, 0)
        }),
        (None, Some((check, message))) => {
            let kill = Kill { check, site: kill.site.clone() };
            Some(MutantResult { kill: Some(kill), message, ..MutantResult::survivor(mutant, 0) })
        }
        (None, None) => None,
    }
}

/// Searches for `mutant`: with the cases for it, then seed after seed.
pub fn search(mutant: Mutant, limits: SearchLimits) -> MutantResult {
    let began = clock::now();
    for case in cases::ALL.iter().filter(|case| case.against == mutant) {
        let broken = with(Some(mutant), || run_case(case.name));
        if let Some((check, message)) = broken
            && with(None, || run_case(case.name)).is_none()
        {
            let kill = Kill { check, site: KillSite::Case(case.name.to_owned()) };
            return MutantResult { kill: Some(kill), message, ..MutantResult::survivor(mutant, 0) };
        }
    }
    let mut tried = 0;
    for seed in limits.first.. {
        tried += 1;
        let run = || run_seed(mutant, seed, limits.power_cuts);
        let broken = with(Some(mutant), run);
        // A seed that breaks a property without the bug proves nothing about the mutant.
        if let Some((check, message)) = broken
            && with(None, run).is_none()
        {
            let kill = Kill { check, site: KillSite::Seed { seed, tried } };
            return MutantResult {
                kill: Some(kill),
                message,
                ..MutantResult::survivor(mutant, tried)
            };
        }
        if clock::now().since(began) >= Span::from_millis(limits.seconds * 1_000) {
            break;
        }
    }
    MutantResult::survivor(mutant, tried)
}
