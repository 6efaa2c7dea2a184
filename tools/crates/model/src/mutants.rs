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
    /// No world can find it, for this reason. A test or a seed of the simulator does (see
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
        Mutant::CrashCountsAsStop | Mutant::StopCountsAsFailure => Out("changes only the status"),
        Mutant::OldDiskCounts
        | Mutant::DiskGenerationNotPersisted
        | Mutant::NumberProvesDeath
        | Mutant::HeirLeads
        | Mutant::DamagedLogInherits
        | Mutant::OldStateDecides => Out(
            "no disk here is copied or put back in time, neither a server's nor the metaserver's",
        ),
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
        Mutant::WaitsOutOfOrder => Found("txn-retry"),
        Mutant::FollowerChecksOnArrival => Found("txn-follower"),
        Mutant::ScanMissesNewKey => Found("txn-scan"),
        Mutant::WaiterBlocksHandover => Out("the transaction model has no handovers"),
        Mutant::RowMapDroppedAtCommit
        | Mutant::ReplyRowReused
        | Mutant::EmptyRetryUnlogged
        | Mutant::EarlierReplyAccepted
        | Mutant::EarlierAttemptUnfenced
        | Mutant::SystemRowsNotTransferred => {
            Out("the transaction model assumes correct storage, copies and deduplication")
        }
        Mutant::PartNumberUnchecked | Mutant::PartsConfirmedEarly => Found("txn-parts"),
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
        Mutant::WaitingPrepareKept => Out("it only delays other transactions"),
        _ => Out("the model has neither its mechanism nor the faults that reveal it"),
    }
}
