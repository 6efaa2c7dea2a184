//! Which world finds which planted bug.
//!
//! Bugs of the metaserver are also planted in `world::abstract_metaserver`, which has the rules of
//! the nondeterministic metaserver. Bugs of rules 36 to 42 and 61 are also planted in
//! `transactions`, which has its own implementation of those rules.

use tandem_protocol::mutants::Mutant;

/// Whether the explorer can find a mutant.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Reach {
    /// This world finds it.
    Found(&'static str),
    /// No world can find it, for this reason. A case or a seed of the simulator does (see
    /// `tools/mutants`).
    Out(&'static str),
}

/// Where to search for a mutant.
#[must_use]
pub fn reach(mutant: Mutant) -> Reach {
    use Reach::{Found, Out};
    match mutant {
        Mutant::AckBeforeSecondary
        | Mutant::LeaseRelation
        | Mutant::NoDriftMargin
        | Mutant::LeaseFromReceipt
        | Mutant::OpensAtOnce
        | Mutant::ReadsUnreconciled
        | Mutant::NeverCuts => Found("pair-epoch"),
        Mutant::LeaseCheckedFirst => Found("pair-slow-read"),
        Mutant::CutsToCommitPoint => Found("pair-epochs-still"),
        Mutant::OpensAfterLatest => Found("trio-deaf"),
        Mutant::ReadsAfterResignation | Mutant::AnyResignation => Found("pair-resign"),
        Mutant::RemovesByItself => Found("pair-removal"),
        Mutant::RetryTwice => Found("pair-retry"),
        Mutant::ConditionOnUncommitted => Found("pair-condition"),
        Mutant::HeirCut => Found("pair-heir"),
        Mutant::BondsLost => Found("pair-heir-still"),
        Mutant::EmptyHeir => Found("pair-return"),
        Mutant::FeedFromPrepared => Found("pair-add"),
        Mutant::MissedEpochIgnored => Found("pair-add-skip"),
        Mutant::HeirWiped => Found("pair-copy-late"),
        Mutant::HorizonForgotten => Found("lone-horizon"),
        Mutant::NoUnionOfLeases
        | Mutant::SoleNeedsNoLease
        | Mutant::LearnerPromisesNothing
        | Mutant::ForgetsOnPause
        | Mutant::LearnerPromoted => Found("lone-add"),
        Mutant::NoUnionOfAcks
        | Mutant::ProposedTooEarly
        | Mutant::CopyOverwrites
        | Mutant::CopyResurrects => Found("lone-add-writes"),
        Mutant::OldEpochIsOutcome | Mutant::ForgetsOnWithdrawal => Found("lone-withdraw"),
        Mutant::RefusalForgotten => Found("lone-refused"),
        Mutant::DedupNotCopied => Found("lone-retry"),
        Mutant::OpensUnreconciled | Mutant::OldEpochAccepted => Found("trio-still"),
        Mutant::AcksOfAnyEpoch => Found("trio-skip"),
        Mutant::AnnouncedBeforeDurable => Found("meta-restart"),
        Mutant::FirstMessageTwice => Out(
            "a stream keeps its order and a message on a replaced link is not heard, so that none \
             here is late enough to cut: the rule stands behind that one",
        ),
        Mutant::StaleChunk => Out(
            "one key is one chunk: that of an earlier run completes no other run, and the run's \
             own chunk follows it on the same lane",
        ),
        Mutant::DeadLearnerAdded => Out(
            "names a member that never answers: nothing is served wrongly, nor is anything written",
        ),
        Mutant::SuspectsAtOnce => Out("moves roles for no reason, and that is all it breaks"),
        Mutant::BaseFromPrepared | Mutant::BaseByOpAlone | Mutant::ChangesWithoutDeletes => {
            Out("needs a member that is removed and added again: too many steps")
        }
        Mutant::DamagedRowsServed
        | Mutant::DamageNotCopied
        | Mutant::RepairUndoesWrites
        | Mutant::RepairFromOlderState
        | Mutant::LostChangeIgnored
        | Mutant::FormerMemberIgnored
        | Mutant::DivergenceIgnored => Out("no store loses rows here"),
        Mutant::ConfirmedByLease => Out("no clock stands still here"),
        Mutant::PendingIgnored | Mutant::RevisionReused | Mutant::PrimaryOnlyTransaction => {
            Out("no write is answered early here")
        }
        Mutant::HoldNotValidated | Mutant::CutByTimestamp => Out("no client here holds commits"),
        Mutant::WatchSkipsEvicted
        | Mutant::MergedWritesOneEvent
        | Mutant::WatchSplitsTransaction
        | Mutant::WatchStartsInTransaction
        | Mutant::ResentEntryRedated
        | Mutant::DeposedCommitDated
        | Mutant::RecoveredEntryDated => Out("no client watches here"),
        Mutant::ClockNotRelayed | Mutant::ClockNotAwaited => Out("no key has a TTL here"),
        Mutant::RaisesUnsealed | Mutant::SealNotDurable | Mutant::TokenWraps => {
            Out("the loss epoch never changes here")
        }
        Mutant::StaleFileApplies | Mutant::SettingsNotRecovered => Out("no settings change here"),
        Mutant::ForbiddenJoins | Mutant::ScalesAtOnce => Out("the servers are fixed here"),
        Mutant::CrashCountsAsStop | Mutant::StopCountsAsFailure => Out("changes only the status"),
        Mutant::AckBeforeSynced | Mutant::AppendTruncates | Mutant::CutNotDurable => {
            Out("what a member writes here is on its disk at once")
        }
        Mutant::OldDiskCounts
        | Mutant::DiskGenerationNotPersisted
        | Mutant::NumberProvesDeath
        | Mutant::HeirLeads
        | Mutant::DamagedLogInherits
        | Mutant::OldStateDecides => Out(
            "no disk here is copied or put back in time, neither a server's nor the metaserver's",
        ),
        Mutant::ReadIndexWithoutLease | Mutant::ReadIndexNotReached | Mutant::SeenForgotten => {
            Out("no client here asks a secondary")
        }
        Mutant::OldTermWrites => Out("there is one metaserver here"),
        Mutant::PrimaryOnlyWithoutLease => Out("no client here asks for an early answer"),
        Mutant::HalfTransaction => Out("the key set has one key here, and a transaction two"),
        Mutant::AbsentKeyUnchanged => Out("no client here sends a condition on a key's history"),
        Mutant::FullIgnored
        | Mutant::FollowerSpaceIgnored
        | Mutant::IntentsClaimNoSpace
        | Mutant::SizeFromDiskUsage
        | Mutant::SizesAveraged => Out("no server is full here: no world measures space"),
        Mutant::DelayedRemoval => Out(
            "needs the production metaserver, a link cut and mended, and a question in between: \
             too many steps",
        ),
        Mutant::StaleRecoveryCounts => {
            Out("needs the production metaserver and two recoveries of one server: too many steps")
        }
        Mutant::PreparedEarly
        | Mutant::ReadPassesIntent
        | Mutant::ReadPassesResolve
        | Mutant::WatermarkCheckedEarly
        | Mutant::StartPositionAdvanced
        | Mutant::AbortOnUnknown
        | Mutant::AbortWithoutWatermark
        | Mutant::WatermarkUncommitted
        | Mutant::RecordUncommitted
        | Mutant::RecordDeletedEarly
        | Mutant::ConfirmedByAbsence
        | Mutant::ConfirmedUncommitted
        | Mutant::CutNotAdjusted
        | Mutant::CutLacksRecord => Found("txn-one"),
        Mutant::ResolveRejectedWhenFull => Found("txn-full"),
        Mutant::SharedLockInMemory
        | Mutant::LocksNotRebuilt
        | Mutant::WritePassesLock
        | Mutant::UncommittedIgnored => Found("txn-write"),
        Mutant::FailureUnlogged => Found("txn-condition"),
        Mutant::ReadOfUncommitted => Found("txn-get"),
        Mutant::BatchIgnoresLaterIntent => Found("txn-read-batch"),
        Mutant::ValidationSkipped => Found("txn-read-only"),
        Mutant::NewerKeyNotValidated => Out("a reader here knows no revisions"),
        Mutant::WaitsOutOfOrder => Found("txn-retry"),
        Mutant::FollowerChecksOnArrival => Found("txn-follower"),
        Mutant::ScanMissesNewKey => Found("txn-scan"),
        Mutant::WaiterBlocksHandover => Out("the transaction model has no handovers"),
        Mutant::RowMapDroppedAtCommit
        | Mutant::ReplyRowReused
        | Mutant::EmptyRetryUnlogged
        | Mutant::EarlierReplyAccepted
        | Mutant::SystemRowsNotTransferred => {
            Out("the transaction model assumes correct storage, copies and deduplication")
        }
        Mutant::OldScanSkips => Out("there are no old clients here"),
        Mutant::ExpiryPassesLock | Mutant::StaleIndexDeletes | Mutant::CursorNotRewound => {
            Out("there is no TTL index here")
        }
        Mutant::PipelineUnordered
        | Mutant::ContinuesAfterTimeout
        | Mutant::GroupSharesRecordSet => Out("there is no Redis connection here"),
        Mutant::RevokeMissesIntent
        | Mutant::RevokeIgnoresId
        | Mutant::AcquireSkipsQueue
        | Mutant::RenewByValue
        | Mutant::TokenIgnoresLossEpoch => Out("no client here uses a lease or a lock"),
        Mutant::UncommittedPagesIgnored
        | Mutant::PagesNotResolved
        | Mutant::CollectionIdReused
        | Mutant::CollectionIdUnreserved
        | Mutant::SliceUnbounded
        | Mutant::HeaderNotValidated
        | Mutant::PopNotDeduplicated
        | Mutant::PopRefusedWhenFull
        | Mutant::GarbageUncommitted
        | Mutant::GarbageNotResumed
        | Mutant::LivePagesDetached
        | Mutant::OverwrittenNotCollected
        | Mutant::WakeUpLost
        | Mutant::PollMissesChange
        | Mutant::PopAbandoned
        | Mutant::MessageOvertakes
        | Mutant::MessageEvictedSilently
        | Mutant::MessagesNotBackfilled => Out("no client here uses a collection or a channel"),
        Mutant::OutcomeEvicted | Mutant::OutcomesNotCopied | Mutant::OutcomesNotRecovered => {
            Out("no client here sends a batch")
        }
        Mutant::FloorNotRepeated
        | Mutant::ExMemberKept
        | Mutant::ExMemberOutlivesEpoch
        | Mutant::CommitCapDropped => Out("min_write_copies is 1 here"),
        Mutant::CountIncludesWindow | Mutant::CountPassesIntent => Out("no client here counts"),
        Mutant::PartNumberUnchecked | Mutant::PartsConfirmedEarly => Found("txn-parts"),
        Mutant::LostUploadIgnored
        | Mutant::KeyResolvedBeforePages
        | Mutant::MovedPagesDetached
        | Mutant::ConversionDropsContent
        | Mutant::ExtensionDropped
        | Mutant::ReservationNotTaken => Out("no world here has uploads, pages or reservations"),
        Mutant::CommitsAlone
        | Mutant::KeepsOwnRows
        | Mutant::HigherPromiseIgnored
        | Mutant::LateBatchOverwrites
        | Mutant::NoWriteBack => Found("vote-takeovers"),
        Mutant::MostBatchesWin => Found("vote-four-terms"),
        Mutant::NoJointList | Mutant::JointNeedsOnlyOld => Found("vote-grow"),
        Mutant::JointNeedsOnlyNew => Found("vote-shrink"),
        Mutant::NoStartupCheck | Mutant::CheckAsksMajority | Mutant::CheckSkipsPromise => {
            Found("vote-rollback")
        }
        Mutant::CheckAsksOnlyVoters => Found("vote-back-change"),
        Mutant::CloneVotesTwice => Found("vote-clone"),
        Mutant::VoterChecksumIgnored | Mutant::VoterMirrorIgnored => Out("no file is damaged here"),
        Mutant::RegistersTwice | Mutant::CreatesBeforeHeartbeat | Mutant::FirstWallClockWins => {
            Out("no server reports its process here")
        }
        Mutant::EmptyDiskVotes | Mutant::VotesBeforeSync => {
            Out("no metaserver's disk is lost or slow here")
        }
        Mutant::PreVoteSkipped | Mutant::IsolatedStaysActive | Mutant::CreatesWithoutAllAnswers => {
            Out("any metaserver may start a term here, and the first snapshot exists")
        }
        Mutant::WaitingPrepareKept => Out("it only delays other transactions"),
        Mutant::PageDatedAtStart => Out("no page here is read slowly"),
        Mutant::AbandonedCopyKept | Mutant::ProposedCopyDropped | Mutant::ExcludedServerKept => {
            Out("no target changes here")
        }
        Mutant::ResyncPauseIgnored | Mutant::ResyncNotResumed => Out("no resync here is paused"),
        Mutant::ScriptsShareRecordSet
        | Mutant::CachedKeyNotRead
        | Mutant::ResolvedBeforeCommit
        | Mutant::BacklogRuns
        | Mutant::RemovalTimesOut
        | Mutant::AttemptOutlivesClient
        | Mutant::PopNotPushedBack
        | Mutant::ScriptPassesLock
        | Mutant::ScriptIgnoresUncommitted
        | Mutant::ScriptRetryUnlogged
        | Mutant::TrackingUnchecked
        | Mutant::AuthKeepsIdentity
        | Mutant::FunctionCopyKept
        | Mutant::SubscribersNotResent
        | Mutant::DrainsWithoutLimit
        | Mutant::ScanSkipsKeySet
        | Mutant::ImportUnfenced
        | Mutant::ImportIgnoresExpiry
        | Mutant::OversizedWriteSkipped => Out("no sidecar runs here"),
        Mutant::EvictsProtectedKey | Mutant::EvictsLeasedKey => Out("there are no caches here"),
    }
}
