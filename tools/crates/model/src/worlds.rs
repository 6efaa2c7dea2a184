//! The worlds that are explored.

use tandem_protocol::timing::DRIFT_PPM;

use crate::spec::{Budget, ClientWrite, WorldSpec, WriteKind};

const NONE: Budget = Budget {
    installs: 0,
    refusals: 0,
    copies: 0,
    handovers: 0,
    resigns: 0,
    cancels: 0,
    meta_restarts: 0,
    control_breaks: 0,
    breaks: 0,
    crashes: 0,
    restarts: 0,
    returns: 0,
    ticks: None,
};

const PUT: ClientWrite = ClientWrite { kind: WriteKind::Put, attempts: 1 };
const DELETE: ClientWrite = ClientWrite { kind: WriteKind::Delete, attempts: 1 };
const RETRIED: ClientWrite = ClientWrite { kind: WriteKind::Put, attempts: 2 };

/// The primary's clock is slow and the others are fast: the worst case of the allowed drift.
const WORST: &[u64] = &[1_000_000 - DRIFT_PPM, 1_000_000 + DRIFT_PPM, 1_000_000 + DRIFT_PPM];

/// Two replicas.
fn pair() -> WorldSpec {
    WorldSpec {
        name: "",
        about: "",
        servers: 2,
        members: 2,
        metaserver: false,
        lease: 1,
        rates: WORST,
        complain: None,
        retry: None,
        rerun: None,
        writes: &[PUT],
        slow_reads: 0,
        budget: NONE,
        only: &[],
        uninformed: &[],
        dedup_records_max: 16,
        deep: false,
        mutant: None,
    }
}

/// Three replicas.
fn trio() -> WorldSpec {
    WorldSpec { servers: 3, members: 3, ..pair() }
}

/// One replica and a spare server.
fn lone() -> WorldSpec {
    WorldSpec { servers: 2, members: 1, ..pair() }
}

/// Two replicas and the production metaserver, which acts on its timers.
fn with_metaserver() -> WorldSpec {
    WorldSpec { metaserver: true, complain: Some(2), retry: Some(1), rerun: Some(1), ..pair() }
}

/// All worlds, the small ones first.
#[must_use]
pub fn all() -> Vec<WorldSpec> {
    let mut all = writes();
    all.extend(failovers());
    all.extend(failures());
    all.extend(additions());
    all.extend(learners());
    all.extend(trios());
    all.extend(metaserver_worlds());
    all
}

/// One configuration.
fn writes() -> Vec<WorldSpec> {
    vec![
        WorldSpec {
            name: "pair",
            about: "two copies, nothing happens but time and a write",
            ..pair()
        },
        WorldSpec {
            name: "pair-condition",
            about: "two copies, a put and two deletes",
            writes: &[PUT, DELETE, DELETE],
            ..pair()
        },
        WorldSpec {
            name: "lone-horizon",
            about: "one copy that keeps one duplicate record, two writes, one tried twice",
            dedup_records_max: 1,
            writes: &[RETRIED, PUT],
            ..lone()
        },
    ]
}

/// Two replicas, and epochs that the metaserver installs at any time.
fn failovers() -> Vec<WorldSpec> {
    let epoch = WorldSpec { budget: Budget { installs: 1, ..NONE }, ..pair() };
    vec![
        WorldSpec {
            name: "pair-epoch",
            about: "two copies, one new epoch, a write",
            ..epoch.clone()
        },
        WorldSpec {
            name: "pair-slow-read",
            about: "two copies, one new epoch, a read whose store takes its time",
            slow_reads: 1,
            writes: &[],
            ..epoch.clone()
        },
        WorldSpec {
            name: "pair-retry",
            about: "two copies, one new epoch, a write that is tried twice",
            writes: &[RETRIED],
            ..epoch
        },
        WorldSpec {
            name: "pair-handover",
            about: "two copies, a handover that may be refused, a write, two ticks",
            retry: Some(1),
            budget: Budget { handovers: 1, refusals: 1, ticks: Some(2), ..NONE },
            ..pair()
        },
        WorldSpec {
            name: "pair-epochs-still",
            about: "two copies, two new epochs, a write, no time",
            budget: Budget { installs: 2, ticks: Some(0), ..NONE },
            ..pair()
        },
        WorldSpec {
            name: "pair-resign",
            about: "two copies, a primary that is told to resign, two new epochs, three ticks",
            writes: &[],
            budget: Budget { installs: 2, resigns: 1, ticks: Some(3), ..NONE },
            deep: true,
            ..pair()
        },
        WorldSpec {
            name: "pair-epochs",
            about: "two copies, two new epochs, a write",
            budget: Budget { installs: 2, ..NONE },
            deep: true,
            ..pair()
        },
    ]
}

/// Two replicas, and faults of servers, links and the metaserver.
fn failures() -> Vec<WorldSpec> {
    let epoch = WorldSpec { budget: Budget { installs: 1, ..NONE }, ..pair() };
    vec![
        WorldSpec {
            name: "pair-crash",
            about: "two copies, one new epoch, a crash",
            budget: Budget { crashes: 1, ..epoch.budget },
            ..epoch.clone()
        },
        WorldSpec {
            name: "pair-return",
            about: "two copies, one new epoch, a crash and a return with nothing",
            budget: Budget { crashes: 1, restarts: 1, ..epoch.budget },
            ..epoch.clone()
        },
        WorldSpec {
            name: "pair-heir",
            about: "two copies, a crash and a return with the disk, three ticks",
            budget: Budget { crashes: 1, returns: 1, ticks: Some(3), ..NONE },
            ..pair()
        },
        WorldSpec {
            name: "pair-break",
            about: "two copies, one new epoch, a link that breaks, no time",
            budget: Budget { breaks: 1, ticks: Some(0), ..epoch.budget },
            ..epoch.clone()
        },
        WorldSpec {
            name: "pair-removal",
            about: "two copies, a link that breaks and is complained of, three ticks",
            complain: Some(1),
            budget: Budget { breaks: 1, ticks: Some(3), ..NONE },
            ..pair()
        },
        WorldSpec {
            name: "pair-meta-restart",
            about: "two copies, one new epoch, a metaserver that restarts, one tick",
            budget: Budget { meta_restarts: 1, ticks: Some(1), ..epoch.budget },
            ..epoch.clone()
        },
        WorldSpec {
            name: "pair-heir-still",
            about: "two copies, one new epoch, a crash and a return with the disk, no time",
            budget: Budget { crashes: 1, returns: 1, ticks: Some(0), ..epoch.budget },
            ..epoch.clone()
        },
        WorldSpec {
            name: "pair-heir-epoch",
            about: "two copies, one new epoch, a crash and a return with the disk",
            budget: Budget { crashes: 1, returns: 1, ..epoch.budget },
            deep: true,
            ..epoch
        },
    ]
}

/// One replica, and a learner that becomes the second.
fn additions() -> Vec<WorldSpec> {
    let add = WorldSpec {
        writes: &[],
        budget: Budget { installs: 1, copies: 1, ticks: Some(3), ..NONE },
        ..lone()
    };
    vec![
        WorldSpec {
            name: "lone-add-still",
            about: "one copy and a learner, one new epoch, a write, no time",
            writes: &[PUT],
            budget: Budget { ticks: Some(0), ..add.budget },
            ..add.clone()
        },
        WorldSpec {
            name: "lone-add",
            about: "one copy and a learner, one new epoch, a write, two ticks",
            writes: &[PUT],
            budget: Budget { ticks: Some(2), ..add.budget },
            deep: true,
            ..add.clone()
        },
        WorldSpec {
            name: "lone-add-writes",
            about: "one copy and a learner, two puts and a delete, no time",
            writes: &[PUT, PUT, DELETE],
            budget: Budget { copies: 1, ticks: Some(0), ..NONE },
            ..lone()
        },
        WorldSpec {
            name: "lone-refused",
            about: "one copy and a learner, a request that is refused and sent again, one new \
                    epoch, three ticks",
            retry: Some(1),
            budget: Budget { refusals: 1, ..add.budget },
            ..add.clone()
        },
        WorldSpec {
            name: "lone-retry",
            about: "one copy and a learner, one new epoch, a write that is tried twice, two ticks",
            writes: &[RETRIED],
            budget: Budget { ticks: Some(2), ..add.budget },
            deep: true,
            ..add.clone()
        },
        WorldSpec {
            name: "lone-add-forever",
            about: "one copy and a learner, one new epoch, a write, unlimited ticks",
            writes: &[PUT],
            budget: Budget { refusals: 1, ticks: None, ..add.budget },
            deep: true,
            ..add
        },
    ]
}

/// A learner that stops responding or restarts, or that is added to two replicas.
fn learners() -> Vec<WorldSpec> {
    vec![
        WorldSpec {
            name: "lone-withdraw",
            about: "one copy and a silent learner, whose addition is withdrawn, a write, two ticks",
            complain: Some(1),
            retry: Some(1),
            writes: &[PUT],
            budget: Budget { copies: 1, ticks: Some(2), ..NONE },
            ..lone()
        },
        WorldSpec {
            name: "lone-rerun",
            about: "one copy and a learner, a link that breaks, a second copy run, two writes, \
                    one tick",
            rerun: Some(1),
            writes: &[PUT, DELETE],
            budget: Budget { copies: 1, breaks: 1, ticks: Some(1), ..NONE },
            deep: true,
            ..lone()
        },
        WorldSpec {
            name: "pair-add",
            about: "two copies and a learner, a write, no time",
            servers: 3,
            budget: Budget { copies: 1, ticks: Some(0), ..NONE },
            ..pair()
        },
        WorldSpec {
            name: "pair-add-skip",
            about: "two copies and a learner, the second becomes primary and the first again, \
                    which hears of the latter only, no time",
            servers: 3,
            only: &[&[1, 0], &[0, 1]],
            uninformed: &[0],
            writes: &[],
            budget: Budget { installs: 2, copies: 1, control_breaks: 1, ticks: Some(0), ..NONE },
            deep: true,
            ..pair()
        },
        WorldSpec {
            name: "pair-copy-late",
            about: "two copies and a learner, the second becomes primary alone, a copy by each, no \
                    time",
            servers: 3,
            only: &[&[1]],
            uninformed: &[2],
            writes: &[],
            budget: Budget { installs: 1, copies: 2, ticks: Some(0), ..NONE },
            ..pair()
        },
    ]
}

/// Three replicas.
fn trios() -> Vec<WorldSpec> {
    vec![
        WorldSpec {
            name: "trio-still",
            about: "three copies, the second becomes primary, a write, no time",
            only: &[&[1, 2]],
            budget: Budget { installs: 1, ticks: Some(0), ..NONE },
            ..trio()
        },
        WorldSpec {
            name: "trio-skip",
            about: "three copies, the second becomes primary and the first again, which hears of \
                    it from others, a write, no time",
            only: &[&[1, 0, 2], &[0, 1, 2]],
            uninformed: &[0, 2],
            budget: Budget { installs: 2, ticks: Some(0), ..NONE },
            ..trio()
        },
        WorldSpec {
            name: "trio-deaf",
            about: "three copies, the second becomes primary, then the third alone, and the first \
                    hears of nothing, no time",
            only: &[&[1, 2], &[2]],
            uninformed: &[0],
            writes: &[],
            budget: Budget { installs: 2, ticks: Some(0), ..NONE },
            ..trio()
        },
        WorldSpec {
            name: "trio-deaths",
            about: "three copies, two crashes, the third becomes primary alone, a write, no time",
            only: &[&[2]],
            budget: Budget { installs: 1, crashes: 2, ticks: Some(0), ..NONE },
            ..trio()
        },
        WorldSpec {
            name: "trio-failover",
            about: "three copies, the second becomes primary, a write, two ticks",
            only: &[&[1, 2]],
            budget: Budget { installs: 1, ticks: Some(2), ..NONE },
            deep: true,
            ..trio()
        },
        WorldSpec {
            name: "trio-cut",
            about: "three copies, the second becomes primary, then the third alone, two writes, \
                    two ticks",
            only: &[&[1, 2], &[2]],
            writes: &[PUT, RETRIED],
            budget: Budget { installs: 2, ticks: Some(2), ..NONE },
            deep: true,
            ..trio()
        },
        WorldSpec {
            name: "trio-epoch",
            about: "three copies, one new epoch, a write",
            budget: Budget { installs: 1, ..NONE },
            deep: true,
            ..trio()
        },
        WorldSpec {
            name: "trio-crashes",
            about: "three copies, two crashes, two new epochs, a write, three ticks",
            budget: Budget { installs: 2, crashes: 2, ticks: Some(3), ..NONE },
            deep: true,
            ..trio()
        },
    ]
}

/// The production metaserver.
fn metaserver_worlds() -> Vec<WorldSpec> {
    vec![
        WorldSpec {
            name: "meta-restart",
            about: "two copies and the production metaserver, which restarts; one tick",
            budget: Budget { meta_restarts: 1, ticks: Some(1), ..NONE },
            ..with_metaserver()
        },
        WorldSpec {
            name: "meta-silence",
            about: "two copies and the production metaserver; two ticks",
            budget: Budget { ticks: Some(2), ..NONE },
            ..with_metaserver()
        },
        WorldSpec {
            name: "meta-crash",
            about: "two copies and the production metaserver, a crash; one tick",
            budget: Budget { crashes: 1, ticks: Some(1), ..NONE },
            ..with_metaserver()
        },
        WorldSpec {
            name: "meta-crash-later",
            about: "two copies and the production metaserver, a crash; five ticks",
            budget: Budget { crashes: 1, ticks: Some(5), ..NONE },
            deep: true,
            ..with_metaserver()
        },
        WorldSpec {
            name: "meta-restart-later",
            about: "two copies and the production metaserver, which restarts; five ticks",
            budget: Budget { meta_restarts: 1, ticks: Some(5), ..NONE },
            deep: true,
            ..with_metaserver()
        },
    ]
}
