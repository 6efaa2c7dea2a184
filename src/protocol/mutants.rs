//! Mutation testing: each mutant is a deliberate bug that breaks one rule of the protocol, to prove
//! that a check detects it.
//!
//! Mutants exist only in builds with the feature `mutants`, which releases do not enable. One such
//! build contains all mutants, and each thread selects one at run time. `TANDEM_MUTANT` names the
//! mutant with which every thread starts, so that any test can run with a bug. Without the feature,
//! `planted` is constantly false and the compiler removes the mutated code.

/// Declares every mutant with its name and with the rule that it breaks.
macro_rules! mutants {
    ($($mutant:ident $name:literal $breaks:literal;)*) => {
        /// A planted bug.
        #[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
        pub enum Mutant {
            $(#[doc = $breaks] $mutant,)*
        }

        impl Mutant {
            /// All mutants, in declaration order.
            pub const ALL: &[Mutant] = &[$(Mutant::$mutant,)*];

            /// The mutant that has this `name`.
            #[must_use]
            pub fn named(name: &str) -> Option<Mutant> {
                Mutant::ALL.iter().copied().find(|mutant| mutant.name() == name)
            }

            /// The mutant's name on the command line.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Mutant::$mutant => $name,)* }
            }

            /// A description of the bug.
            #[must_use]
            pub fn breaks(self) -> &'static str {
                match self { $(Mutant::$mutant => $breaks,)* }
            }
        }
    };
}

mutants! {
    AckBeforeSecondary "ack-before-secondary"
        "a primary acknowledges what its secondaries do not have";
    DamagedRowsServed "damaged-rows-served"
        "a store answers reads from what is left of a damaged range";
    DamageNotCopied "damage-not-copied"
        "a resync passes a range that no member has as an empty range";
    RepairUndoesWrites "repair-undoes-writes"
        "a repair restores keys that were deleted after the source had read them";
    RepairFromOlderState "repair-from-older-state"
        "a repair uses a page from a member whose commit point is behind";
    LostChangeIgnored "lost-change-ignored"
        "an incremental resync leaves out a change that its primary has lost";
    FormerMemberIgnored "former-member-ignored"
        "a replaced replica is deleted although it has the last intact copy of a range";
    RegistrationAwaitsDamaged "registration-awaits-damaged"
        "a restarted server waits until its successor opens, which needs that server's disk";
    DivergenceIgnored "divergence-ignored"
        "a scrub accepts a secondary whose rows differ from the primary's";
    WatchSkipsEvicted "watch-skips-evicted"
        "a watch is answered from a history that has lost some of its changes";
    RevisionReused "revision-reused"
        "a new primary reuses the ops of primary-only writes that were lost";
    PrimaryOnlyTransaction "transaction-answered-early"
        "a rule for primary-only writes also applies to transactions and conditional writes";
    LeaseRelation "lease-relation"
        "a promise ends long before the lease that it covers";
    NoDriftMargin "no-drift-margin"
        "a promise is as long as the lease, without a margin for clock rates";
    LeaseFromReceipt "lease-from-receipt"
        "a lease counts from the receipt of an acknowledgement instead of the sending";
    LeaseCheckedFirst "lease-checked-first"
        "the lease is judged when a read is asked for, not after the value was read";
    OpensAtOnce "opens-at-once"
        "a new primary waits for no earlier one";
    OpensAfterLatest "opens-after-latest"
        "a new primary waits for the latest earlier one only";
    OpensUnreconciled "opens-unreconciled"
        "a new primary opens before its secondaries follow its log";
    ReadsUnreconciled "reads-unreconciled"
        "a new primary answers reads before it is reconciled";
    ReadsAfterResignation "reads-after-resignation"
        "a primary gives its word that it serves nothing more, and goes on";
    NoUnionOfAcks "no-union-of-acks"
        "a proposed learner's acknowledgements are not needed";
    NoUnionOfLeases "no-union-of-leases"
        "a proposed learner's lease is not needed";
    SoleNeedsNoLease "sole-needs-no-lease"
        "a sole member needs no lease while its proposal is open";
    LearnerPromisesNothing "learner-promises-nothing"
        "a learner acknowledges without the promise that a lease rests on";
    OldEpochIsOutcome "old-epoch-is-outcome"
        "the old epoch, read again, is taken for the refusal of a proposal";
    ForgetsOnWithdrawal "forgets-on-withdrawal"
        "a proposal is forgotten when its withdrawal is asked for";
    ForgetsOnPause "forgets-on-pause"
        "a proposal is forgotten when the primary pauses and resumes";
    FeedFromPrepared "feed-from-prepared"
        "a learner's live feed starts at the prepared point, not with the window";
    ProposedTooEarly "proposed-too-early"
        "a learner is proposed before it has everything";
    LearnerPromoted "learner-promoted"
        "a learner is promoted where no member is left";
    CutsToCommitPoint "cuts-to-commit-point"
        "a secondary drops what is above its own commit point in a new epoch";
    NeverCuts "never-cuts"
        "a secondary keeps what its new primary never had";
    FirstMessageTwice "first-message-twice"
        "the first message of an epoch cuts again when it is repeated";
    OldEpochAccepted "old-epoch-accepted"
        "a member takes the writes of a primary from an older epoch";
    AcksOfAnyEpoch "acks-of-any-epoch"
        "a primary counts acknowledgements and leases of an older epoch of its own";
    MissedEpochIgnored "missed-epoch-goes-on"
        "a primary that missed an epoch of another goes on as if there had been none";
    RemovesByItself "removes-by-itself"
        "a primary goes on without a silent secondary, unasked";
    DelayedRemoval "delayed-removal"
        "a confirmation of a removal counts however late it comes";
    RefusalForgotten "refusal-forgotten"
        "a refused request is accepted when it comes again";
    DeadLearnerAdded "dead-learner-added"
        "a learner with a registered successor is added";
    StaleRecoveryCounts "stale-recovery-counts"
        "a learner of an older recovery counts for the recovery in progress";
    AnnouncedBeforeDurable "said-before-durable"
        "the metaserver announces what its disk does not hold yet";
    SuspectsAtOnce "suspects-at-once"
        "a restarted metaserver suspects whoever has not found it yet";
    RetryTwice "retry-twice"
        "a write that is sent again is done again";
    HorizonForgotten "horizon-forgotten"
        "a duplicate record goes without a trace when the table is full";
    DedupNotCopied "dedup-not-copied"
        "a copy leaves the duplicate records behind";
    CopyOverwrites "copy-overwrites"
        "a copy chunk replaces what the learner holds newer";
    CopyResurrects "copy-resurrects"
        "a learner keeps no tombstones while its copy runs";
    StaleChunk "stale-chunk"
        "a chunk of an earlier copy run counts";
    BaseFromPrepared "base-from-prepared"
        "a learner takes what was never committed for a part of its base";
    BaseByOpAlone "base-by-op-alone"
        "a learner's base is looked up by its op, whatever the epoch";
    ReturningReplicaErased "returning-replica-erased"
        "a replica that has missed a few writes is erased, and copied in full";
    OldDataNotKept "old-data-not-kept"
        "a resync overwrites a stale replica without a snapshot";
    ResyncStartsOver "resync-starts-over"
        "an interrupted resync starts again from the first key";
    HistoryNotSentToLearner "learner-gets-no-history"
        "below min_write_copies, an interrupted resync has no base to continue from";
    ChangesWithoutDeletes "changes-without-deletes"
        "what changed since a learner's base is sent without the deletes";
    ConditionOnUncommitted "condition-on-uncommitted"
        "a failed condition is answered before what it saw has committed";
    AnyResignation "any-resignation"
        "the resignation of an older epoch frees members of the newer one";
    PrimaryOnlyWithoutLease "early-without-lease"
        "a primary that may be deposed answers writes that only it has";
    ReadIndexWithoutLease "point-without-lease"
        "a primary without leases tells secondaries how far its set is committed";
    ReadIndexNotReached "point-not-reached"
        "a secondary answers reads before it has committed as much as its primary";
    SeenForgotten "seen-forgotten"
        "a secondary answers with an older state than the client has seen";
    HeirCut "heir-cut"
        "a recovered replica keeps its committed prefix only";
    BondsLost "bonds-lost"
        "a recovered replica does not know which primaries its predecessor acknowledged";
    HeirWiped "heir-wiped"
        "a recovered replica takes a copy run where its predecessor is a member";
    EmptyHeir "empty-heir"
        "an incarnation without its predecessor's log stands for it";
    OldDiskCounts "old-disk-counts"
        "a disk that was put back in time counts as the memory of the last process";
    HeirLeads "heir-leads"
        "a recovered primary has its role back, however much longer the logs of others are";
    DamagedLogInherits "damaged-log-inherits"
        "a replica whose log lost synced writes takes over its predecessor's role";
    AppendTruncates "append-truncates"
        "an entry that is prepared again discards the later entries from the stored log";
    CutNotDurable "cut-not-durable"
        "a secondary joins an epoch before the truncation of its log is durable";
    OldStateDecides "old-state-decides"
        "a metaserver goes on with a state that is older than what servers know";
    NumberProvesDeath "number-proves-death"
        "a registration proves the server's last process dead, wherever that runs";
    AckBeforeSynced "ack-before-synced"
        "a write is acknowledged before the log has it on the disk";
    HalfTransaction "half-transaction"
        "a transaction changes some keys although the condition on another does not hold";
    AbsentKeyUnchanged "absent-key-unchanged"
        "a key that was created and deleted again counts as unchanged";
    OldTermWrites "old-term-writes"
        "a metaserver writes its rows although another one has taken over";
    FullIgnored "full-ignored"
        "a primary goes on although a server that has to hold the write is full";
    ConfirmedByLease "confirmed-by-lease"
        "a confirmed read relies on a lease from before it came";
    PendingIgnored "pending-ignored"
        "an early write follows one of its key that no other copy has";
    ForbiddenJoins "forbidden-joins"
        "a forbidden server joins with its certificate";
    ClockNotRelayed "clock-not-relayed"
        "the metaserver does not send the TTL clock to a server that registers";
    ClockNotAwaited "clock-not-awaited"
        "a restarted metaserver registers servers before a survivor has reported the TTL clock";
    RaisesUnsealed "raises-unsealed"
        "the metaserver raises a loss epoch before the secondaries are sealed";
    SealNotDurable "seal-not-durable"
        "a replica reports a seal that a restart would lose";
    TokenWraps "token-wraps"
        "a fencing token drops the upper bits of its loss epoch";
    StaleFileApplies "stale-file-applies"
        "a metaserver that takes over replaces the cluster settings by those of its file";
    SettingsNotRecovered "settings-not-recovered"
        "a metaserver with an old state ignores the newer settings that servers have stored";
    ScalesAtOnce "scales-at-once"
        "a load that does not last changes the number of servers";
    DiskGenerationNotPersisted "ages-stay-in-memory"
        "the ages of disks are persisted only together with other changes";
    SizeFromDiskUsage "size-from-disk-usage"
        "other files on the disks count as the size of key sets";
    SizesAveraged "sizes-averaged"
        "every key set is placed as if it had the average size";
    CrashCountsAsStop "crash-counts-as-stop"
        "a server that crashes during its handover is reported as stopped gracefully";
    StopCountsAsFailure "stop-counts-as-failure"
        "a server that stops gracefully is reported as failed";
    UncommittedIgnored "uncommitted-ignored"
        "a batch is evaluated on the committed state, without the window";
    RowMapDroppedAtCommit "row-map-dropped-at-commit"
        "a key is not latched while it is read, so a batch is evaluated on a stale row";
    ReadOfUncommitted "read-of-uncommitted"
        "a read-only batch is answered before the entry that it observed has committed";
    ReplyRowReused "reply-row-reused"
        "a retry gets the recorded outcome of another request";
    EmptyRetryUnlogged "empty-retry-unlogged"
        "a batch that changes nothing is not logged, so a delayed attempt can still write";
    EarlierReplyAccepted "earlier-reply-accepted"
        "the refusal of one attempt is final, although another attempt may take effect";
    EarlierAttemptUnfenced "earlier-attempt-unfenced"
        "a retry without effect is final, although an earlier attempt may still take effect";
    SystemRowsNotTransferred "system-rows-not-transferred"
        "a resync omits the system rows";
    OldScanSkips "old-scan-skips"
        "an old client's backup succeeds at format 2, and omits data";
    PreparedEarly "prepared-early"
        "a participant replies before its intent has committed";
    SharedLockInMemory "shared-lock-in-memory"
        "an intent does not store its shared locks, so a failover loses them";
    LocksNotRebuilt "locks-not-rebuilt"
        "a replica does not load the resident rows after a restart or a copy";
    ResolveRejectedWhenFull "resolve-rejected-when-full"
        "a full key set discards the intent of a committed transaction";
    QueryRelayedAgain "query-relayed-again"
        "two servers that each take the other for the primary pass a query back and forth";
    ResolutionNotRelayed "resolution-not-relayed"
        "transaction records accumulate while two primaries are cut off from each other";
    RetryWaitsForOwnLock "retry-waits-for-own-lock"
        "the retry of a prepare waits for the expiry of a key that its first attempt has locked";
    ReadPassesIntent "read-passes-intent"
        "a get ignores exclusive locks";
    ReadPassesResolve "read-passes-resolve"
        "a get reads the committed state although the resolution is still in the window";
    WritePassesLock "write-passes-lock"
        "a plain put ignores locks";
    BatchIgnoresLaterIntent "batch-ignores-later-intent"
        "a read-only batch waits only for the intents that existed when it arrived";
    FollowerChecksOnArrival "follower-checks-on-arrival"
        "a secondary checks the locks before it has reached the read index";
    ScanMissesNewKey "scan-misses-new-key"
        "a scan does not wait for intents";
    WaitsOutOfOrder "waits-out-of-order"
        "every participant may wait for locks, which can deadlock";
    PublisherWaitsOutOfOrder "publisher-waits-out-of-order"
        "a prepare that only publishes always waits for its channels, which can deadlock";
    OneSegmentAtATime "one-segment-at-a-time"
        "a large transaction with locks queues behind a segment that waits for those locks";
    ReservationWaitUnbounded "reservation-wait-unbounded"
        "a transaction with intents waits for a reservation without a timeout, which can deadlock";
    WaiterBlocksHandover "waiter-blocks-handover"
        "a handover waits for the requests that wait for locks";
    WatermarkCheckedEarly "watermark-checked-early"
        "a commit checks the abort watermark before it waits for locks";
    StartPositionAdvanced "start-position-advanced"
        "an aborted commit is sent again with a newer start revision";
    AbortOnUnknown "abort-on-unknown"
        "a coordinator aborts although the outcome of its commit is unknown";
    FailureUnlogged "failure-unlogged"
        "a failed commit is not logged, so a delayed duplicate can succeed";
    AbortWithoutWatermark "abort-without-watermark"
        "a query reports an abort without raising the watermark";
    WatermarkUncommitted "watermark-uncommitted"
        "a query reports an abort before the watermark has committed";
    RecordUncommitted "record-uncommitted"
        "a query reports a commit before the record has committed";
    RecordDeletedEarly "record-deleted-early"
        "a record is deleted before its participants have confirmed it";
    ResolvedBeforeCommit "resolved-before-commit"
        "a record key set resolves the intents of a record that has not committed";
    ConfirmedByAbsence "confirmed-by-absence"
        "a participant confirms an intent that its log has not reached";
    ConfirmedUncommitted "confirmed-uncommitted"
        "a participant confirms before the resolution has committed";
    ValidationSkipped "validation-skipped"
        "a read-only transaction does not validate its reads";
    NewerKeyNotValidated "newer-key-not-validated"
        "a read-only transaction skips its validation if the keys of one key set are old";
    CutNotAdjusted "cut-not-adjusted"
        "a cut is used without making it consistent";
    HoldNotValidated "hold-not-validated"
        "a backup trusts its holds, and does not compare the second reads of the commit points";
    CutByTimestamp "cut-by-timestamp"
        "an archive orders the writes of different key sets by their estimated times";
    ResentEntryRedated "resent-entry-redated"
        "a follower dates an entry by the latest time at which it was sent again";
    DeposedCommitDated "deposed-commit-dated"
        "a primary without a lease dates its entries by their commit";
    RecoveredEntryDated "recovered-entry-dated"
        "a restarted follower dates its recovered entries by the start of its watch history";
    CutLacksRecord "cut-lacks-record"
        "a cut may contain the deletion of a record without all of its resolutions";
    ExpiryPassesLock "expiry-passes-lock"
        "a key expires while a transaction has locked it";
    StaleIndexDeletes "stale-index-deletes"
        "a stale row of the TTL index deletes its key";
    CursorNotRewound "cursor-not-rewound"
        "the expiry cursor is not moved back for an earlier deadline";
    PipelineUnordered "pipeline-unordered"
        "a command of a Redis connection overtakes an earlier one";
    ContinuesAfterTimeout "continues-after-timeout"
        "a Redis connection runs further commands after a write with an unknown outcome";
    ScriptsShareRecordSet "scripts-share-record-set"
        "a script shares a commit in a key set that its connection does not use";
    CachedKeyNotRead "cached-key-not-read"
        "a script commits what it has computed from the sidecar's cache";
    BacklogRuns "backlog-runs"
        "the commands that had arrived when an earlier one timed out still run";
    RemovalTimesOut "removal-times-out"
        "a pop gives up at the sidecar's timeout, although its client still waits";
    AttemptOutlivesClient "attempt-outlives-client"
        "a blocking command keeps running after its client has disconnected";
    PopNotPushedBack "pop-not-pushed-back"
        "the elements of a blocking pop are dropped if its client has disconnected";
    OversizedWriteSkipped "oversized-write-skipped"
        "a script or MULTI commits its other writes if one exceeds a size limit";
    TrackingUnchecked "tracking-unchecked"
        "client-side caching relies on its long polls, and does not notice that they stall";
    AuthKeepsIdentity "auth-keeps-identity"
        "after AUTH, a connection's commands still run as its previous user";
    FunctionCopyKept "function-copy-kept"
        "a sidecar calls its copy of a function that it has just replaced";
    SubscribersNotResent "subscribers-not-resent"
        "a sidecar does not send its subscriber counts to a metaserver that has lost them";
    DrainsWithoutLimit "drains-without-limit"
        "the consumers of queues may add data to a server that has no space left";
    OverwritesWithoutLimit "overwrites-without-limit"
        "a durable server accepts overwrites after its reserve is used up";
    FollowerSpaceIgnored "follower-space-ignored"
        "a primary admits a large transaction that does not fit on a secondary";
    IntentsClaimNoSpace "intents-claim-no-space"
        "large transactions are admitted to the space that other intents will need";
    ScanSkipsKeySet "scan-skips-key-set"
        "a SCAN whose cursor is from another sidecar omits the rest of its key set";
    EvictsProtectedKey "evicts-protected-key"
        "eviction takes every key of the TTL index, also outside the caches";
    EvictsLeasedKey "evicts-leased-key"
        "eviction takes locks, and keys that are attached to a lease";
    EvictsKeyWithoutTtl "evicts-key-without-ttl"
        "a cache with the policy volatile-lru evicts keys that have no TTL";
    ReadsNotCounted "reads-not-counted"
        "eviction orders keys by their last write, and ignores reads";
    ExpiredFieldRead "expired-field-read"
        "a request does not wait for the deletion of a hash's expired fields";
    FieldsNotIndexed "fields-not-indexed"
        "a hash gets no row in the TTL index for the deadlines of its fields";
    FieldsExpireEarly "fields-expire-early"
        "the expiry of a field also deletes the fields that are due within a second";
    ImportUnfenced "import-unfenced"
        "an importer applies a batch without comparing the checkpoint";
    ImportIgnoresExpiry "import-ignores-expiry"
        "an importer applies commands to a key that has expired in Tandem but not on the source";
    ScriptPassesLock "script-passes-lock"
        "a script uses an undeclared key that a write intent has locked";
    ScriptIgnoresUncommitted "script-ignores-uncommitted"
        "a script reads an undeclared key from the store, although the window changes it";
    QueuedStepsLost "queued-steps-lost"
        "a script ends without sending the steps that its executor has queued";
    PredictionUnchecked "prediction-unchecked"
        "a script continues although a command whose reply it has discarded has failed";
    CopyNotUpdated "copy-not-updated"
        "an executor predicts results from a copy of a key that lacks its queued writes";
    OpenPagesLost "open-pages-lost"
        "a collection that several steps have changed is encoded without its pages";
    UnreadDeleteLost "unread-delete-lost"
        "a commit omits the deletion of a key that its script has not read";
    MergedPopLost "merged-pop-lost"
        "the trim that replaces the pops of a long script removes one element too few";
    OpenCollectionStale "open-collection-stale"
        "a long script continues on a collection that lacks its latest change";
    ScriptRetryUnlogged "script-retry-unlogged"
        "a script's retry that changes nothing is not logged, so the first attempt can still run";
    GroupSharesRecordSet "group-shares-record-set"
        "a Redis connection shares a commit in a key set that it does not use";
    RevokeMissesIntent "revoke-misses-intent"
        "a revocation ignores the intents that attach keys to its lease";
    RevokeIgnoresId "revoke-ignores-id"
        "a revocation deletes a key that has left the lease";
    AcquireSkipsQueue "acquire-skips-queue"
        "a contender takes a free lock although others are waiting";
    RenewByValue "renew-by-value"
        "a holder renews its lock although the key is no longer attached to its lease";
    TokenIgnoresLossEpoch "token-ignores-loss-epoch"
        "a lock's token omits the loss epoch, so it decreases when a key set is reopened";
    UncommittedPagesIgnored "uncommitted-pages-ignored"
        "an operation reads pages from the store although the window has changed them";
    PagesNotResolved "pages-not-resolved"
        "a resolution applies the header of a collection without its pages";
    CollectionIdReused "collection-id-reused"
        "the ID of a collection omits the op, so a later collection gets it too";
    CollectionIdUnreserved "collection-id-unreserved"
        "a suspended batch does not reserve its collection IDs, so another batch gets them too";
    SliceUnbounded "slice-unbounded"
        "a batch is evaluated in one piece, however much work it takes";
    HeaderNotValidated "header-not-validated"
        "the commit of a client transaction does not check the revision of a header";
    PopNotDeduplicated "pop-not-deduplicated"
        "the retry of a pop that has committed pops again";
    PopRefusedWhenFull "pop-refused-when-full"
        "a full server refuses a pop, because the pop writes pages";
    GarbageUncommitted "garbage-uncommitted"
        "pages are deleted before the entry that detached them has committed";
    GarbageNotResumed "garbage-not-resumed"
        "a new primary does not delete the garbage of its predecessor";
    LivePagesDetached "live-pages-detached"
        "a change of a collection's TTL makes garbage of its pages";
    OverwrittenNotCollected "overwritten-not-collected"
        "a plain put does not read the collection that it replaces, so its pages leak";
    WakeUpLost "wakeup-lost"
        "a commit does not answer the long polls for its keys";
    PollMissesChange "poll-misses-change"
        "a long poll waits although its key has changed since the previous poll";
    PopAbandoned "pop-abandoned"
        "a blocked client that leaves keeps its claim on an element, so no other client pops it";
    MessageOvertakes "message-overtakes"
        "an intent does not lock its channels, so a later message is delivered first";
    MergedWritesOneEvent "merged-writes-one-event"
        "a watch gets only the last of the writes of a key that share a commit";
    WatchSplitsTransaction "watch-splits-transaction"
        "a watch gets each part of a large transaction as a transaction of its own";
    WatchStartsInTransaction "watch-starts-in-transaction"
        "a watch starts between two parts of a large transaction";
    MessageEvictedSilently "message-evicted-silently"
        "a subscription continues past messages that were evicted from the history";
    MessagesNotBackfilled "messages-not-backfilled"
        "a new replica's watch history lacks the messages, so a failover loses them";
    FloorNotRepeated "floor-not-repeated"
        "a restarted server is not sent the min_write_copies that an administrator has set";
    OutcomeEvicted "outcome-evicted"
        "a full table drops outcomes that their clients still need, instead of delaying batches";
    OutcomesNotCopied "outcomes-not-copied"
        "a resync leaves the recorded outcomes behind";
    OutcomesNotRecovered "outcomes-not-recovered"
        "a restarted replica has no recorded outcomes";
    ExMemberOutlivesEpoch "ex-member-outlives-epoch"
        "an ex-member stays promotable although a new primary has committed its inherited entries";
    CommitCapDropped "commit-cap-dropped"
        "a resigned primary commits above its cap in the epoch of the removal";
    ExMemberKept "ex-member-kept"
        "a removed member is promoted although a lower min_write_copies has let writes pass it";
    CountIncludesWindow "count-includes-window"
        "a count includes the entries that have not committed";
    CountPassesIntent "count-passes-intent"
        "a count does not wait for intents";
    PageDatedAtStart "page-dated-at-start"
        "a page that a slow store has read contains writes that are later than its position";
    StalledCopyKept "stalled-copy-kept"
        "a copy that makes no progress keeps its receiver, although another server could take it";
    RejoinAwaitsMove "rejoin-awaits-move"
        "a member that restarts during a move waits for the move's full copy";
    SlowLearnerUnthrottled "slow-learner-unthrottled"
        "commits never wait for a learner that keeps falling behind";
    HungLookupIgnored "hung-lookup-ignored"
        "a primary whose disk hangs keeps its role while it has no write to log";
    StalledResyncDelaysStop "stalled-resync-delays-stop"
        "a stopping server waits forever for a learner that stores nothing";
    IdleResyncEndsStop "idle-resync-ends-stop"
        "a stopping server exits between two attempts of a resync, before its second choice";
    QueuedChunkTimesOut "queued-chunk-times-out"
        "a resync starts over while its chunk waits behind those of other key sets";
    FullServerJoinsAll "full-server-joins-all"
        "a server joins the key sets that are on all servers before it has reported its space";
    FullServerNeedsAllLinks "full-needs-all-links"
        "a full server keeps a key set if one of its replicas cannot reach the receiver";
    FullServerAwaitsBackoff "full-server-awaits-backoff"
        "writes stay blocked until the backoff of a receiver that has recovered ends";
    ThirdReplicaJoinsNearlyFull "third-joins-nearly-full"
        "a stale replica rejoins above space_high although its key set has two others";
    UnconnectedServerReceives "unconnected-receives"
        "a new metaserver moves replicas to an empty server that has long been down";
    FilledSubstituteRetried "filled-substitute-retried"
        "a stopping server copies again to a receiver that its copy has filled";
    AbandonedCopyKept "abandoned-copy-kept"
        "a learner keeps the data of a copy that the metaserver has cancelled";
    ProposedCopyDropped "proposed-copy-dropped"
        "a primary confirms the cancellation of a copy although it has proposed the learner";
    ExcludedServerKept "excluded-server-kept"
        "no server takes over the replicas of a server that a rebuild has excluded";
    RangeSentToFullLearner "full-learner-gets-range"
        "a full learner with a partial copy still gets ranges, which count as progress";
    ResyncPauseIgnored "resync-pause-ignored"
        "a primary sends chunks to a learner that has paused the resync";
    ResyncNotResumed "resync-not-resumed"
        "a primary does not continue a resync that its learner has resumed";
    PartNumberUnchecked "part-number-unchecked"
        "a new primary repeats a stage of which its predecessor has logged some parts";
    LostUploadIgnored "lost-upload-ignored"
        "a stage runs without the steps that were uploaded to the previous primary";
    PartsConfirmedEarly "parts-confirmed-early"
        "a participant confirms a resolution while parts of the intent remain";
    KeyResolvedBeforePages "key-resolved-before-pages"
        "a large transaction unlocks a collection before its pages are applied";
    MovedPagesDetached "moved-pages-detached"
        "a renamed collection's pages become garbage";
    ConversionDropsContent "conversion-drops-content"
        "a string that outgrows its row loses its earlier content";
    ExtensionDropped "extension-dropped"
        "an upload drops the steps that continue a long value";
    WaitingPrepareKept "waiting-prepare-kept"
        "an abort does not cancel a prepare that still waits for its keys";
    ReservationNotTaken "reservation-not-taken"
        "an older transaction waits for the reservation of a younger one";
    RenameOverwrites "rename-overwrites"
        "an old key with the reserved prefix is renamed to a key that exists";
    CommitsAlone "commits-alone"
        "the active metaserver commits a batch that only its own disk has";
    KeepsOwnRows "keeps-own-rows"
        "a candidate keeps its snapshot although a voter has reported a later one";
    MostBatchesWin "most-batches-win"
        "the snapshot with the most batches wins, whatever its term";
    HigherPromiseIgnored "higher-promise-ignored"
        "a metaserver counts the vote of one that has promised a higher term";
    LateBatchOverwrites "late-batch-overwrites"
        "a delayed snapshot replaces a later one";
    NoWriteBack "no-write-back"
        "a candidate becomes active without writing its snapshot in its own term";
    NoJointList "no-joint-list"
        "the voters change in one batch";
    JointNeedsOnlyOld "joint-needs-only-old"
        "a majority of the old voters suffices during a change";
    JointNeedsOnlyNew "joint-needs-only-new"
        "a majority of the new voters suffices during a change";
    NoStartupCheck "no-startup-check"
        "a new metaserver process trusts a disk that may have been rolled back";
    CheckAsksMajority "check-asks-a-majority"
        "a new metaserver process compares its disk with only a majority";
    CheckSkipsPromise "check-skips-promise"
        "a new metaserver process recovers its snapshot, but not its promise";
    CheckAsksOnlyVoters "check-asks-only-voters"
        "a new metaserver process compares its disk with only the voters that it knows";
    EmptyDiskVotes "empty-disk-votes"
        "a metaserver that has lost its disk keeps its vote";
    CloneVotesTwice "clone-votes-twice"
        "a copy of a metaserver's disk keeps its disk ID, and votes for every voter with that ID";
    VoterChecksumIgnored "voter-checksum-ignored"
        "a metaserver votes from a file with a wrong checksum";
    VoterMirrorIgnored "voter-mirror-ignored"
        "a metaserver votes from a file whose last write the disk has lost";
    RegistersTwice "registers-twice"
        "a process that repeats its registration gets another incarnation";
    CreatesBeforeHeartbeat "creates-before-heartbeat"
        "key sets are created on an incarnation that its process may never learn";
    FirstWallClockWins "first-wall-clock-wins"
        "the TTL clock starts from the wall clock of the first server that registers";
    DeletedNamespaceReturns "deleted-namespace-returns"
        "settings from a server that was down bring a deleted namespace back";
    OlderNamespaceWins "older-namespace-wins"
        "settings from a server that was down bring a retired password back";
    PurgeMissesLateWrite "purge-misses-late-write"
        "a key that commits after the purge of its deleted namespace stays";
    NamespaceSkipsEvicted "namespace-skips-evicted"
        "a subscription is answered from a namespace's history that has lost some of its messages";
    NamespaceFeedsSplit "namespace-feeds-split"
        "each channel of a namespace has its own watch, so that messages overtake each other";
    ReplyOvertakesInvalidation "reply-overtakes-invalidation"
        "a sidecar replies in a namespace before it has the invalidations of earlier writes";
    VotesBeforeSync "votes-before-sync"
        "a metaserver reports a promise or a snapshot that it has not synced";
    PreVoteSkipped "pre-vote-skipped"
        "a standby starts a term although the others hear the active metaserver";
    IsolatedStaysActive "isolated-stays-active"
        "a metaserver that reaches no majority stays active";
    CreatesWithoutAllAnswers "creates-without-answers"
        "metaserver 1 creates a first snapshot while another metaserver is unreachable";
}

#[cfg(feature = "mutants")]
mod chosen {
    use std::cell::Cell;

    use super::Mutant;

    thread_local! {
        static CHOSEN: Cell<Option<Mutant>> = Cell::new(from_environment());
    }

    fn from_environment() -> Option<Mutant> {
        let name = std::env::var("TANDEM_MUTANT").ok()?;
        Some(Mutant::named(&name).unwrap_or_else(|| panic!("no mutant is called {name}")))
    }

    /// Selects the mutant for the state machines on this thread, or disables mutation.
    pub fn plant(mutant: Option<Mutant>) {
        CHOSEN.set(mutant);
    }

    /// Makes `work` run with this thread's mutant on another thread.
    pub fn inheriting<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
        let mutant = CHOSEN.get();
        move || {
            plant(mutant);
            work()
        }
    }

    /// Whether this thread's machines run with `mutant`.
    #[inline]
    #[must_use]
    pub fn planted(mutant: Mutant) -> bool {
        CHOSEN.get() == Some(mutant)
    }
}

#[cfg(feature = "mutants")]
pub use chosen::{inheriting, plant, planted};

/// Changes nothing: this build has no mutants.
#[cfg(not(feature = "mutants"))]
pub fn inheriting<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
    work
}

/// Always false: this build has no mutants.
#[cfg(not(feature = "mutants"))]
#[inline]
#[must_use]
pub const fn planted(_: Mutant) -> bool {
    false
}
