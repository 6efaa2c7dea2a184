//! Cases for mutants that random runs rarely or never detect.
//!
//! Each case takes the production state machines through one history. It passes for the correct
//! protocol and fails with its mutant.

mod blocking;
mod causes;
mod clock;
mod collections;
mod consistency;
mod damage;
mod disks;
mod format;
mod histories;
mod large_transactions;
mod majority;
mod member;
mod metaserver;
mod moves;
mod outcomes;
mod paged_values;
mod pipelines;
mod registration;
mod replication;
mod reservations;
mod revisions;
mod scripts;
mod settings;
mod transactions;

use tandem_protocol::mutants::Mutant;

/// A case: its name, the mutant that it detects, and the property that it checks.
pub struct Case {
    pub name: &'static str,
    pub against: Mutant,
    pub check: &'static str,
    /// Runs the case; the error says how the property was broken.
    pub run: fn() -> Result<(), String>,
}

pub const ALL: &[Case] = &[
    Case {
        name: "most-batches-win",
        against: Mutant::MostBatchesWin,
        check: "commits-kept",
        run: majority::most_batches_win,
    },
    Case {
        name: "commits-alone-with-servers",
        against: Mutant::CommitsAlone,
        check: "commits-kept",
        run: majority::random_worlds,
    },
    Case {
        name: "commits-alone",
        against: Mutant::CommitsAlone,
        check: "commits-kept",
        run: majority::commits_alone,
    },
    Case {
        name: "keeps-own-rows",
        against: Mutant::KeepsOwnRows,
        check: "commits-kept",
        run: majority::keeps_own_rows,
    },
    Case {
        name: "higher-promise-ignored",
        against: Mutant::HigherPromiseIgnored,
        check: "commits-kept",
        run: majority::higher_promise_ignored,
    },
    Case {
        name: "late-batch-overwrites",
        against: Mutant::LateBatchOverwrites,
        check: "commits-kept",
        run: majority::late_batch_overwrites,
    },
    Case {
        name: "no-write-back",
        against: Mutant::NoWriteBack,
        check: "commits-kept",
        run: majority::no_write_back,
    },
    Case {
        name: "no-joint-list",
        against: Mutant::NoJointList,
        check: "commits-kept",
        run: majority::no_joint_list,
    },
    Case {
        name: "joint-needs-only-old",
        against: Mutant::JointNeedsOnlyOld,
        check: "commits-kept",
        run: majority::joint_needs_only_old,
    },
    Case {
        name: "joint-needs-only-new",
        against: Mutant::JointNeedsOnlyNew,
        check: "commits-kept",
        run: majority::joint_needs_only_new,
    },
    Case {
        name: "no-startup-check",
        against: Mutant::NoStartupCheck,
        check: "commits-kept",
        run: majority::no_startup_check,
    },
    Case {
        name: "check-asks-a-majority",
        against: Mutant::CheckAsksMajority,
        check: "commits-kept",
        run: majority::check_asks_a_majority,
    },
    Case {
        name: "check-skips-promise",
        against: Mutant::CheckSkipsPromise,
        check: "commits-kept",
        run: majority::check_skips_promise,
    },
    Case {
        name: "check-asks-only-voters",
        against: Mutant::CheckAsksOnlyVoters,
        check: "commits-kept",
        run: majority::check_asks_only_voters,
    },
    Case {
        name: "clone-votes-twice",
        against: Mutant::CloneVotesTwice,
        check: "commits-kept",
        run: majority::clone_votes_twice,
    },
    Case {
        name: "voter-file-is-damaged",
        against: Mutant::VoterChecksumIgnored,
        check: "majority",
        run: majority::random_worlds,
    },
    Case {
        name: "voter-write-is-lost",
        against: Mutant::VoterMirrorIgnored,
        check: "majority",
        run: majority::random_worlds,
    },
    Case {
        name: "wall-clock-is-fast",
        against: Mutant::FirstWallClockWins,
        check: "ttl-clock",
        run: clock::power_cuts,
    },
    Case {
        name: "reply-is-lost",
        against: Mutant::RegistersTwice,
        check: "registration",
        run: registration::reply_is_lost,
    },
    Case {
        name: "voter-loses-its-disk",
        against: Mutant::EmptyDiskVotes,
        check: "majority",
        run: majority::promise_of_an_empty_disk,
    },
    Case {
        name: "voter-has-a-slow-disk",
        against: Mutant::VotesBeforeSync,
        check: "majority",
        run: majority::random_worlds,
    },
    Case {
        name: "standby-is-cut-off",
        against: Mutant::PreVoteSkipped,
        check: "majority",
        run: majority::random_worlds,
    },
    Case {
        name: "active-is-cut-off",
        against: Mutant::IsolatedStaysActive,
        check: "majority",
        run: majority::random_worlds,
    },
    Case {
        name: "first-starts-alone",
        against: Mutant::CreatesWithoutAllAnswers,
        check: "majority",
        run: majority::first_starts_alone,
    },
    Case {
        name: "string-outgrows-its-row",
        against: Mutant::ConversionDropsContent,
        check: "serializable",
        run: paged_values::string_outgrows_its_row,
    },
    Case {
        name: "fast-clock",
        against: Mutant::NoDriftMargin,
        check: "promise",
        run: member::fast_clock,
    },
    Case {
        name: "two-earlier-primaries",
        against: Mutant::OpensAfterLatest,
        check: "promise",
        run: member::two_earlier_primaries,
    },
    Case {
        name: "stale-resignation",
        against: Mutant::AnyResignation,
        check: "promise",
        run: member::stale_resignation,
    },
    Case {
        name: "longer-than-its-primary",
        against: Mutant::NeverCuts,
        check: "log",
        run: member::longer_than_its_primary,
    },
    Case {
        name: "cut-on-a-slow-disk",
        against: Mutant::CutNotDurable,
        check: "log",
        run: member::cut_on_a_slow_disk,
    },
    Case {
        name: "first-message-again",
        against: Mutant::FirstMessageTwice,
        check: "log",
        run: member::first_message_again,
    },
    Case {
        name: "writes-of-an-older-epoch",
        against: Mutant::OldEpochAccepted,
        check: "log",
        run: member::writes_of_an_older_epoch,
    },
    Case {
        name: "late-acknowledgement",
        against: Mutant::AcksOfAnyEpoch,
        check: "ack-everywhere",
        run: member::acknowledgement_of_an_older_epoch,
    },
    Case {
        name: "run-of-before",
        against: Mutant::MissedEpochIgnored,
        check: "copy",
        run: member::run_of_before_the_other_primary,
    },
    Case {
        name: "cancelled-after-the-proposal",
        against: Mutant::ProposedCopyDropped,
        check: "copy",
        run: member::cancelled_after_the_proposal,
    },
    Case {
        name: "chunk-of-another-run",
        against: Mutant::StaleChunk,
        check: "copy",
        run: member::chunk_of_another_run,
    },
    Case {
        name: "learner-of-another-history",
        against: Mutant::BaseByOpAlone,
        check: "copy",
        run: member::learner_of_another_history,
    },
    Case {
        name: "copy-run-to-a-member",
        against: Mutant::HeirWiped,
        check: "copy",
        run: member::copy_run_to_a_member,
    },
    Case {
        name: "lease-over-while-reading",
        against: Mutant::LeaseCheckedFirst,
        check: "read",
        run: member::lease_over_while_reading,
    },
    Case {
        name: "promise-of-before-a-restart",
        against: Mutant::BondsLost,
        check: "promise",
        run: member::promise_of_before_a_restart,
    },
    Case {
        name: "quiet-restart",
        against: Mutant::SuspectsAtOnce,
        check: "calm",
        run: metaserver::quiet_restart,
    },
    Case {
        name: "condition-on-the-window",
        against: Mutant::ConditionOnUncommitted,
        check: "read",
        run: member::condition_on_the_window,
    },
    Case {
        name: "late-confirmation",
        against: Mutant::DelayedRemoval,
        check: "configuration",
        run: metaserver::late_confirmation,
    },
    Case {
        name: "refused-and-asked-again",
        against: Mutant::RefusalForgotten,
        check: "configuration",
        run: metaserver::refused_and_asked_again,
    },
    Case {
        name: "learner-with-a-successor",
        against: Mutant::DeadLearnerAdded,
        check: "configuration",
        run: metaserver::learner_with_a_successor,
    },
    Case {
        name: "learner-of-another-recovery",
        against: Mutant::StaleRecoveryCounts,
        check: "configuration",
        run: metaserver::learner_of_another_recovery,
    },
    Case {
        name: "only-a-learner-is-left",
        against: Mutant::LearnerPromoted,
        check: "acknowledged-kept",
        run: metaserver::only_a_learner_is_left,
    },
    Case {
        name: "full-secondary",
        against: Mutant::FullIgnored,
        check: "full-refuses",
        run: member::full_secondary,
    },
    Case {
        name: "old-disk-alone",
        against: Mutant::OldDiskCounts,
        check: "acknowledged-kept",
        run: disks::old_disk_alone,
    },
    Case {
        name: "ages-without-other-changes",
        against: Mutant::DiskGenerationNotPersisted,
        check: "ages-persisted",
        run: disks::old_disk_alone,
    },
    Case {
        name: "clone-registers",
        against: Mutant::NumberProvesDeath,
        check: "configuration",
        run: disks::a_clone_registers,
    },
    Case {
        name: "shorter-log-was-primary",
        against: Mutant::HeirLeads,
        check: "acknowledged-kept",
        run: disks::the_shorter_log_was_primary,
    },
    Case {
        name: "damaged-log-alone",
        against: Mutant::DamagedLogInherits,
        check: "acknowledged-kept",
        run: disks::damaged_log_alone,
    },
    Case {
        name: "window-sent-again",
        against: Mutant::AppendTruncates,
        check: "acknowledged-kept",
        run: disks::the_window_is_sent_again,
    },
    Case {
        name: "early-after-the-lease",
        against: Mutant::PrimaryOnlyWithoutLease,
        check: "write",
        run: consistency::primary_ack_after_the_lease,
    },
    Case {
        name: "confirmed-on-a-frozen-clock",
        against: Mutant::ConfirmedByLease,
        check: "read",
        run: consistency::confirmed_on_a_frozen_clock,
    },
    Case {
        name: "second-early-write",
        against: Mutant::PendingIgnored,
        check: "write",
        run: consistency::second_primary_only_write,
    },
    Case {
        name: "forbidden-server",
        against: Mutant::ForbiddenJoins,
        check: "configuration",
        run: moves::forbidden_server,
    },
    Case {
        name: "stale-standby",
        against: Mutant::StaleFileApplies,
        check: "settings-kept",
        run: settings::stale_standby,
    },
    Case {
        name: "restored-state",
        against: Mutant::SettingsNotRecovered,
        check: "settings-kept",
        run: settings::restored_state,
    },
    Case {
        name: "server-restarts",
        against: Mutant::ClockNotRelayed,
        check: "ttl",
        run: clock::server_restarts,
    },
    Case {
        name: "metaserver-restarts-too",
        against: Mutant::ClockNotAwaited,
        check: "ttl",
        run: clock::metaserver_restarts_too,
    },
    Case {
        name: "only-the-primary-is-sealed",
        against: Mutant::RaisesUnsealed,
        check: "acknowledged-kept",
        run: revisions::only_the_primary_is_sealed,
    },
    Case {
        name: "seal-on-a-slow-disk",
        against: Mutant::SealNotDurable,
        check: "acknowledged-kept",
        run: revisions::seal_on_a_slow_disk,
    },
    Case {
        name: "fourth-rebuild",
        against: Mutant::TokenWraps,
        check: "monotonic",
        run: revisions::fourth_rebuild,
    },
    Case {
        name: "crash-during-a-stop",
        against: Mutant::CrashCountsAsStop,
        check: "true-causes",
        run: causes::maintenance,
    },
    Case {
        name: "graceful-stop",
        against: Mutant::StopCountsAsFailure,
        check: "true-causes",
        run: causes::maintenance,
    },
    Case {
        name: "cancelled-move",
        against: Mutant::AbandonedCopyKept,
        check: "quiescent",
        run: moves::cancelled_move,
    },
    Case {
        name: "lost-host",
        against: Mutant::ExcludedServerKept,
        check: "healed",
        run: moves::lost_host,
    },
    Case {
        name: "short-peak",
        against: Mutant::ScalesAtOnce,
        check: "calm",
        run: moves::short_peak,
    },
    Case {
        name: "point-after-the-lease",
        against: Mutant::ReadIndexWithoutLease,
        check: "read",
        run: consistency::read_index_after_the_lease,
    },
    Case {
        name: "point-not-reached",
        against: Mutant::ReadIndexNotReached,
        check: "read",
        run: consistency::read_index_not_reached,
    },
    Case {
        name: "older-than-seen",
        against: Mutant::SeenForgotten,
        check: "monotonic",
        run: consistency::older_than_seen,
    },
    Case {
        name: "random-pipelines",
        against: Mutant::PipelineUnordered,
        check: "command-order",
        run: pipelines::random_pipelines,
    },
    Case {
        name: "random-pipelines",
        against: Mutant::GroupSharesRecordSet,
        check: "isolation",
        run: pipelines::random_pipelines,
    },
    Case {
        name: "random-pipelines",
        against: Mutant::ContinuesAfterTimeout,
        check: "command-order",
        run: pipelines::random_pipelines,
    },
    Case {
        name: "half-a-transaction",
        against: Mutant::HalfTransaction,
        check: "write",
        run: consistency::half_a_transaction,
    },
    Case {
        name: "two-metaservers",
        against: Mutant::OldTermWrites,
        check: "configuration",
        run: metaserver::two_metaservers,
    },
    Case {
        name: "backup-of-an-older-client",
        against: Mutant::OldScanSkips,
        check: "read",
        run: format::backup_of_an_older_client,
    },
    Case {
        name: "old-state",
        against: Mutant::OldStateDecides,
        check: "configuration",
        run: disks::old_state,
    },
    Case {
        name: "retry-is-refused",
        against: Mutant::EarlierReplyAccepted,
        check: "refusals-hold",
        run: transactions::retry_is_refused,
    },
    Case {
        name: "intent-during-follower-read",
        against: Mutant::FollowerChecksOnArrival,
        check: "commits-visible",
        run: transactions::intent_commits_during_a_follower_read,
    },
    Case {
        name: "waiter-during-a-handover",
        against: Mutant::WaiterBlocksHandover,
        check: "handover",
        run: transactions::waiter_during_a_handover,
    },
    Case {
        name: "commit-waits-too-long",
        against: Mutant::WatermarkCheckedEarly,
        check: "atomic",
        run: transactions::commit_waits_past_its_timeout,
    },
    Case {
        name: "intent-beyond-the-log",
        against: Mutant::ConfirmedByAbsence,
        check: "atomic",
        run: transactions::intent_beyond_the_log,
    },
    Case {
        name: "late-resolution-with-a-ttl",
        against: Mutant::CursorNotRewound,
        check: "quiescent",
        run: transactions::late_resolution_with_a_ttl,
    },
    Case {
        name: "revoke-overtakes-attach",
        against: Mutant::RevokeMissesIntent,
        check: "lease-lifecycle",
        run: transactions::revocation_overtakes_an_attach,
    },
    Case {
        name: "contender-follows-a-release",
        against: Mutant::AcquireSkipsQueue,
        check: "lease-lifecycle",
        run: transactions::contender_follows_a_release,
    },
    Case {
        name: "query-before-the-commit",
        against: Mutant::RecordUncommitted,
        check: "atomic",
        run: transactions::query_before_the_commit,
    },
    Case {
        name: "renewal-follows-an-overwrite",
        against: Mutant::RenewByValue,
        check: "linearizable",
        run: transactions::renewal_follows_an_overwrite,
    },
    Case {
        name: "failover-during-deletion",
        against: Mutant::GarbageNotResumed,
        check: "quiescent",
        run: collections::failover_during_deletion,
    },
    Case {
        name: "interleaved-creations",
        against: Mutant::CollectionIdUnreserved,
        check: "pages-owned",
        run: collections::interleaved_creations,
    },
    Case {
        name: "garbage-in-the-window",
        against: Mutant::GarbageUncommitted,
        check: "pages-owned",
        run: collections::garbage_in_the_window,
    },
    Case {
        name: "subscriber-falls-behind",
        against: Mutant::MessageEvictedSilently,
        check: "messages-once",
        run: collections::subscriber_falls_behind,
    },
    Case {
        name: "change-between-two-polls",
        against: Mutant::PollMissesChange,
        check: "wakes-up",
        run: blocking::change_between_two_polls,
    },
    Case {
        name: "client-leaves-during-its-attempt",
        against: Mutant::PopAbandoned,
        check: "wakes-up",
        run: blocking::client_leaves_during_its_attempt,
    },
    Case {
        name: "failover-with-full-outcomes",
        against: Mutant::OutcomeEvicted,
        check: "outcomes-kept",
        run: outcomes::failover_with_a_full_table,
    },
    Case {
        name: "both-replicas-replaced",
        against: Mutant::OutcomesNotCopied,
        check: "outcomes-kept",
        run: outcomes::both_replicas_replaced,
    },
    Case {
        name: "power-failure-after-a-pop",
        against: Mutant::OutcomesNotRecovered,
        check: "outcomes-kept",
        run: outcomes::power_failure,
    },
    Case {
        name: "restart-after-a-removal",
        against: Mutant::ExMemberOutlivesEpoch,
        check: "acknowledged-kept",
        run: replication::restart_after_a_removal,
    },
    Case {
        name: "resignation-during-a-removal",
        against: Mutant::CommitCapDropped,
        check: "acknowledged-kept",
        run: replication::resignation_during_a_removal,
    },
    Case {
        name: "floor-lowered-after-a-removal",
        against: Mutant::ExMemberKept,
        check: "acknowledged-kept",
        run: replication::floor_lowered_after_a_removal,
    },
    Case {
        name: "small-secondary",
        against: Mutant::FollowerSpaceIgnored,
        check: "intents-fit",
        run: large_transactions::concurrent_transactions,
    },
    Case {
        name: "concurrent-large-transactions",
        against: Mutant::IntentsClaimNoSpace,
        check: "intents-fit",
        run: large_transactions::concurrent_transactions,
    },
    Case {
        name: "watch-of-parts",
        against: Mutant::WatchSplitsTransaction,
        check: "watches",
        run: large_transactions::watched_transactions,
    },
    Case {
        name: "watch-between-parts",
        against: Mutant::WatchStartsInTransaction,
        check: "watches",
        run: large_transactions::watched_transactions,
    },
    Case {
        name: "read-during-a-repair",
        against: Mutant::DamagedRowsServed,
        check: "read",
        run: damage::read_during_a_repair,
    },
    Case {
        name: "resync-from-a-damaged-primary",
        against: Mutant::DamageNotCopied,
        check: "damage-repaired",
        run: damage::resync_from_a_damaged_primary,
    },
    Case {
        name: "delete-during-a-repair",
        against: Mutant::RepairUndoesWrites,
        check: "damage-repaired",
        run: damage::delete_during_a_repair,
    },
    Case {
        name: "repair-right-after-a-commit",
        against: Mutant::RepairFromOlderState,
        check: "damage-repaired",
        run: damage::repair_right_after_a_commit,
    },
    Case {
        name: "repair-from-an-outdated-row",
        against: Mutant::LostChangeIgnored,
        check: "damage-repaired",
        run: damage::repair_from_an_outdated_row,
    },
    Case {
        name: "repair-from-a-replaced-server",
        against: Mutant::FormerMemberIgnored,
        check: "damage-repaired",
        run: damage::repair_from_a_replaced_server,
    },
    Case {
        name: "row-disappears",
        against: Mutant::DivergenceIgnored,
        check: "damage-repaired",
        run: damage::row_disappears,
    },
    Case {
        name: "merged-writes",
        against: Mutant::MergedWritesOneEvent,
        check: "watches",
        run: histories::merged_writes,
    },
    Case {
        name: "commit-after-a-pause",
        against: Mutant::DeposedCommitDated,
        check: "changes-dated",
        run: histories::commit_after_a_pause,
    },
    Case {
        name: "two-failovers",
        against: Mutant::ResentEntryRedated,
        check: "changes-dated",
        run: histories::two_failovers,
    },
    Case {
        name: "two-failovers-and-a-restart",
        against: Mutant::RecoveredEntryDated,
        check: "changes-dated",
        run: histories::two_failovers_and_a_restart,
    },
    Case {
        name: "delayed-archiver",
        against: Mutant::CutByTimestamp,
        check: "cuts-ordered",
        run: histories::delayed_archiver,
    },
    Case {
        name: "delayed-archiver-without-holds",
        against: Mutant::HoldNotValidated,
        check: "cuts-ordered",
        run: histories::delayed_archiver_without_holds,
    },
    Case {
        name: "older-transaction-arrives-later",
        against: Mutant::ReservationNotTaken,
        check: "wound-wait",
        run: reservations::older_transaction_arrives_later,
    },
    Case {
        name: "retry-without-changes",
        against: Mutant::ScriptRetryUnlogged,
        check: "refusals-hold",
        run: scripts::retry_without_changes,
    },
    Case {
        name: "abort-overtakes-a-prepare",
        against: Mutant::WaitingPrepareKept,
        check: "quiescent",
        run: transactions::abort_overtakes_a_prepare,
    },
];

/// Fails with `message` unless `holds`.
fn ensure(holds: bool, message: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(message.to_owned()) }
}
