//! Goal: a rebuild succeeds only if every member of each key set's newest configuration, and its
//! proposed learner, report their replicas; everything that is missing is listed once.
//! Method: handwritten reports of two to four servers, with one change per test.

use tandem_protocol::message::{
    DiskIdentity, LogEnd, Registration, ReplicaActivity, StoredKeySetReport,
};
use tandem_protocol::records::SetRow;
use tandem_protocol::types::{DiskGeneration, LossEpoch, Op, StateDirectoryId, ViewVersion};
use tandem_protocol::view::ServerEntry;

use super::*;

const CLUSTER: ClusterId = ClusterId([7; 16]);
const SET: KeySet = KeySet(0);

/// By server.
type Reports = BTreeMap<u16, WorkerStateReport>;

fn member(server: u16) -> Member {
    Member { server: ServerId(server), incarnation: Incarnation(10 + u64::from(server)) }
}

fn entry(server: u16) -> ServerEntry {
    let Member { server: id, incarnation } = member(server);
    let port = 7_000 + server;
    ServerEntry { id, incarnation, workers: vec![([127, 0, 0, 1], port).into()] }
}

fn configuration(epoch: u64, primary: u16, secondaries: &[u16]) -> Configuration {
    Configuration {
        loss_epoch: LossEpoch(1),
        epoch: Epoch(epoch),
        primary: member(primary),
        secondaries: secondaries.iter().map(|&it| member(it)).collect(),
    }
}

fn set_entry(configuration: Option<Configuration>) -> SetEntry {
    SetEntry { set: SET, configuration, state: SetState::Available }
}

/// The report of a server that holds a replica of the only key set, in this configuration.
fn state_report(server: u16, known: Configuration) -> WorkerStateReport {
    let replica = ReplicaStateReport {
        set: SET,
        activity: Some(ReplicaActivity::Secondary),
        is_complete: true,
        proposed: None,
    };
    WorkerStateReport {
        round: 1,
        cluster: CLUSTER,
        version: ViewVersion(40 + u64::from(server)),
        process: 900 + u32::from(server),
        servers: (1..=4).map(entry).collect(),
        dead: Vec::new(),
        sets: vec![set_entry(Some(known))],
        replicas: vec![replica],
    }
}

/// Servers 1 and 2 hold the key set in epoch 5; server 3 holds nothing.
fn healthy_reports() -> Reports {
    let known = || configuration(5, 1, &[2]);
    let mut reports: BTreeMap<_, _> = (1..=3).map(|it| (it, state_report(it, known()))).collect();
    let spare = reports.get_mut(&3).expect("it exists");
    spare.replicas[0] =
        ReplicaStateReport { activity: None, is_complete: false, ..spare.replicas[0] };
    reports
}

/// The healthy reports, with a change to that of `server`.
fn edited_reports(server: u16, edit: impl FnOnce(&mut WorkerStateReport)) -> Reports {
    let mut reports = healthy_reports();
    edit(reports.get_mut(&server).expect("it exists"));
    reports
}

fn with_reports(reports: Reports) -> RebuildRound {
    let rebuild = RebuildRound::new(RebuildSettings {
        servers: (1..=3).map(ServerId).collect(),
        key_sets: 1,
        copies: 2,
        min_write_copies: 1,
        without: Vec::new(),
        unix_ms: 0,
    });
    report_to(rebuild, 1, reports)
}

fn report_to(mut rebuild: RebuildRound, round: u64, reports: Reports) -> RebuildRound {
    for (server, report) in reports {
        let report = WorkerStateReport { round, ..report };
        rebuild.on_state_report(member(server), WorkerId(0), report).expect("the report is valid");
    }
    rebuild
}

fn evaluate(reports: Reports) -> Result<RebuiltState, Vec<RebuildBlocker>> {
    with_reports(reports).evaluate()
}

/// Asserts that `blocker` is the only reason why a rebuild from `reports` fails.
#[track_caller]
fn assert_blocked(reports: Reports, blocker: RebuildBlocker) {
    assert_eq!(evaluate(reports), Err(vec![blocker]));
}

fn set_row(rebuilt: &RebuiltState) -> &SetRow {
    let mut rows = rebuilt.records.iter().filter_map(|record| match record {
        MetaRecord::Set(row) => Some(row),
        _ => None,
    });
    rows.next().expect("a row of the only key set")
}

/// A restarted process that reports no disk.
fn newcomer(server: u16) -> RestartedServer {
    let registration = Registration {
        server: ServerId(server),
        workers: entry(server).workers,
        cluster: Some(CLUSTER),
        highest_epoch: Epoch(1),
        inherits: Some(member(server).incarnation),
        process: 77,
    };
    RestartedServer { registration, memory: None }
}

/// A restarted process that recovered a replica of the only key set, in this configuration.
fn recovered(server: u16, known: Configuration) -> RestartedServer {
    let end = Some(LogEnd { set: SET, epoch: Epoch(3), op: Op(9) });
    let disk = DiskIdentity {
        directory_id: StateDirectoryId([server as u8; 16]),
        generation: DiskGeneration(70),
    };
    let sets = vec![StoredKeySetReport { set: SET, configuration: Some(known), end }];
    RestartedServer { memory: Some((disk, sets)), ..newcomer(server) }
}

/// A rebuild to which only these restarted processes have reported.
fn started(newcomers: Vec<RestartedServer>) -> RebuildRound {
    let mut rebuild = with_reports(BTreeMap::new());
    for newcomer in newcomers {
        rebuild.on_restarted_server(newcomer).expect("the report is valid");
    }
    rebuild
}

#[test]
fn rebuilt_counters_are_far_above_the_reported_ones() {
    let rebuilt = evaluate(healthy_reports()).expect("all is well");
    let MetaRecord::Cluster(cluster) = &rebuilt.records[0] else { panic!("{rebuilt:?}") };
    assert_eq!((cluster.cluster, cluster.sets, cluster.replicas), (CLUSTER, 1, 2));
    assert!(cluster.initialized);
    assert_eq!(cluster.incarnation_last, Incarnation(14 + JUMP), "server 4 is known");
    assert_eq!(cluster.version, ViewVersion(43 + JUMP));
    let MetaRecord::Server(server) = &rebuilt.records[1] else { panic!("{rebuilt:?}") };
    assert_eq!((server.entry.clone(), server.process, server.dead), (entry(1), 901, false));
    let row = set_row(&rebuilt);
    assert_eq!(row.configuration, Some(configuration(5 + JUMP, 1, &[2])));
    assert_eq!((row.state, &row.target), (SetState::Available, &vec![ServerId(1), ServerId(2)]));
    assert_eq!(rebuilt.records.len(), 1 + 3 + 1);
}

#[test]
fn a_sealed_loss_epoch_is_reserved() {
    let mut rebuild = with_reports(healthy_reports());
    rebuild.on_sealed(KeySetSeal { set: SET, epoch: Epoch(5), loss_epoch: LossEpoch(1_000) });
    let reserved = rebuild
        .evaluate()
        .expect("all members answer")
        .records
        .into_iter()
        .find_map(|it| if let MetaRecord::Loss(row) = it { row.offered } else { None });
    assert!(reserved.is_some_and(|it| it.loss_epoch >= LossEpoch(1_000)), "{reserved:?}");
}

#[test]
fn counters_continue_from_the_unix_time() {
    let calendar_ms = 1_795_000_000_000;
    let mut rebuild = with_reports(healthy_reports());
    rebuild.settings.unix_ms = calendar_ms;
    let rebuilt = rebuild.evaluate().expect("all is well");
    let MetaRecord::Cluster(cluster) = &rebuilt.records[0] else { panic!("{rebuilt:?}") };
    assert_eq!(cluster.incarnation_last, Incarnation(calendar_ms));
    assert_eq!(cluster.version, ViewVersion(calendar_ms));
    assert_eq!(set_row(&rebuilt).configuration, Some(configuration(calendar_ms, 1, &[2])));
}

#[test]
fn a_missing_server_blocks_the_rebuild() {
    let mut reports = healthy_reports();
    reports.remove(&2);
    let gap = RebuildBlocker::Silent { server: ServerId(2), sets: vec![SET] };
    assert_blocked(reports, gap.clone());
    assert!(gap.is_transient() && gap.to_string().contains("server 2 did not respond"), "{gap}");
    // The same applies if it holds nothing: it may be the only one that knows a later
    // configuration.
    let mut reports = healthy_reports();
    reports.remove(&3);
    assert_blocked(reports, RebuildBlocker::Silent { server: ServerId(3), sets: Vec::new() });
    // The same applies if one of its two workers did not respond.
    let second = ([127, 0, 0, 1], 8_000).into();
    let reports = edited_reports(2, |it| it.servers[1].workers.push(second));
    assert_blocked(reports, RebuildBlocker::Silent { server: ServerId(2), sets: vec![SET] });
}

#[test]
fn an_unlisted_member_of_the_newest_configuration_is_required() {
    let reports = edited_reports(1, |it| it.sets[0] = set_entry(Some(configuration(6, 1, &[4]))));
    let rebuild = with_reports(reports);
    assert_eq!(rebuild.expected(), (1..=4).map(ServerId).collect::<Vec<_>>());
    assert_eq!(rebuild.silent(), [ServerId(4)]);
    let gap = RebuildBlocker::Silent { server: ServerId(4), sets: vec![SET] };
    assert_eq!(rebuild.evaluate(), Err(vec![gap]));
}

#[test]
fn a_member_without_its_data_does_not_count() {
    let reports = edited_reports(2, |it| it.replicas[0].is_complete = false);
    assert_blocked(reports, RebuildBlocker::NoCopy { member: member(2), sets: vec![SET] });
    // A new process that reports no disk does not count either.
    let after = |gone: u16| {
        let mut rebuild = with_reports(healthy_reports());
        rebuild.on_restarted_server(newcomer(gone)).expect("the report is valid");
        rebuild.on_disconnected(member(gone), WorkerId(0));
        assert!(rebuild.silent().is_empty());
        rebuild.evaluate()
    };
    let gap = RebuildBlocker::RestartedEmpty { member: member(2), sets: vec![SET] };
    assert_eq!(after(2), Err(vec![gap]));
    // A restarted server that held nothing is not needed.
    assert_eq!(after(3).map(|it| it.servers), Ok(vec![member(1), member(2)]));
}

#[test]
fn disk_reports_are_sufficient() {
    let known = || configuration(5, 1, &[2]);
    let older = configuration(4, 2, &[1]);
    let all = || vec![recovered(1, known()), recovered(2, older.clone()), recovered(3, known())];
    let rebuilt = started(all()).evaluate().expect("no server has lost its data");
    assert_eq!(set_row(&rebuilt).configuration, Some(configuration(5 + JUMP, 1, &[2])));
    assert_eq!((rebuilt.cluster, rebuilt.sets), (CLUSTER, 1));
    assert_eq!(rebuilt.servers, [member(1), member(2), member(3)]);
    let disks = rebuilt.records.iter().filter_map(|record| match record {
        MetaRecord::Disk(row) => Some((row.server.0, row.generation)),
        _ => None,
    });
    assert!(
        disks.eq([(1, DiskGeneration(70)), (2, DiskGeneration(70)), (3, DiskGeneration(70))]),
        "{rebuilt:?}"
    );
    // Some servers may have kept running.
    let mut rebuild = with_reports(healthy_reports());
    rebuild.on_disconnected(member(2), WorkerId(0));
    rebuild.on_restarted_server(recovered(2, known())).expect("the report is valid");
    assert!(rebuild.evaluate().is_ok());
    // Only server 3 knows that it became the only member, so its replica is needed.
    let mut later = all();
    later[2] = recovered(3, configuration(6, 3, &[]));
    assert!(started(later.clone()).evaluate().is_ok());
    later[2].memory.as_mut().expect("it has some").1[0].end = None;
    let gap = RebuildBlocker::NoCopy { member: member(3), sets: vec![SET] };
    assert_eq!(started(later).evaluate(), Err(vec![gap]));
}

/// The disk of server 2 has an earlier incarnation than the others know.
fn with_earlier_disk(known: &Configuration) -> (Vec<RestartedServer>, Member) {
    let mut old = recovered(2, configuration(4, 1, &[2]));
    old.registration.inherits = Some(Incarnation(3));
    let found = Member { incarnation: Incarnation(3), ..member(2) };
    (vec![recovered(1, known.clone()), old, recovered(3, known.clone())], found)
}

#[test]
fn an_earlier_disk_counts_together_with_another_member() {
    let (all, found) = with_earlier_disk(&configuration(5, 1, &[2]));
    let rebuilt = started(all).evaluate().expect("server 1 has everything");
    let row = rebuilt.records.iter().find_map(|record| match record {
        MetaRecord::Server(row) if row.entry.id == ServerId(2) => Some(row),
        _ => None,
    });
    let row = row.expect("it has a row");
    assert_eq!((row.entry.member(), &row.inherits), (member(2), &vec![found.incarnation]));
}

#[test]
fn a_recovered_server_counts_before_any_other_knows_its_incarnation() {
    let known = || configuration(5, 1, &[2]);
    let later = Incarnation(40);
    let unheard = [1, 2].map(|server| {
        let mut newcomer = recovered(server, known());
        newcomer.registration.inherits = Some(later);
        newcomer
    });
    let rebuild = started(unheard.into_iter().chain([recovered(3, known())]).collect());
    let rebuilt = rebuild.evaluate().expect("no server has lost its data");
    let row = set_row(&rebuilt).configuration.as_ref().expect("it has one");
    assert!(row.members().all(|it| it.incarnation == later), "{row:?}");
}

#[test]
fn an_earlier_disk_of_the_only_member_does_not_count() {
    let (all, found) = with_earlier_disk(&configuration(5, 2, &[]));
    let gap = RebuildBlocker::OtherData { member: member(2), found, sets: vec![SET] };
    assert_eq!(started(all.clone()).evaluate(), Err(vec![gap]));
    // An administrator may give up the data that only that disk held.
    let mut rebuild = started(all);
    rebuild.settings.without = vec![ServerId(2)];
    let rebuilt = rebuild.evaluate().expect("that is accepted");
    assert_eq!((&rebuilt.given_up, &rebuilt.lost), (&vec![SET], &vec![SET]));
    assert_eq!(set_row(&rebuilt).state, SetState::Lost);
    assert_eq!(set_row(&rebuilt).configuration, Some(configuration(5 + JUMP, 2, &[])));
}

#[test]
fn a_missing_server_may_be_given_up() {
    let known = || configuration(5, 1, &[2]);
    let rebuild = |without: &[u16]| {
        let mut rebuild = started(vec![recovered(1, known()), recovered(2, known())]);
        rebuild.settings.without = without.iter().copied().map(ServerId).collect();
        rebuild
    };
    assert_eq!(rebuild(&[]).silent(), [ServerId(3)]);
    assert!(rebuild(&[]).evaluate().is_err());
    let rebuilt = rebuild(&[3]).evaluate().expect("no key set needs it");
    assert!(rebuilt.given_up.is_empty());
    // Giving up a server that responds changes nothing.
    assert!(rebuild(&[2, 3]).evaluate().is_ok_and(|it| it.given_up.is_empty()));
}

#[test]
fn a_cloned_disk_does_not_replace_a_running_server() {
    let first = with_reports(healthy_reports());
    let mut next = first.again();
    let copy = recovered(2, configuration(1, 2, &[]));
    next.on_restarted_server(copy).expect("the report is valid");
    assert_eq!(next.silent().len(), 3, "server 2 runs, and has not answered yet");
    next.on_disconnected(member(2), WorkerId(0));
    assert_eq!(next.silent(), [ServerId(1), ServerId(3)]);
}

#[test]
fn disks_and_cluster_toml_agree_on_the_number_of_key_sets() {
    for said in [0, 2] {
        let known = || configuration(5, 1, &[2]);
        let mut rebuild = started((1..=3).map(|it| recovered(it, known())).collect());
        rebuild.settings.key_sets = said;
        let gaps = rebuild.evaluate().expect_err("they differ");
        let gap = RebuildBlocker::KeySetsConfigured { said: usize::from(said), found: 1 };
        assert!(gaps.contains(&gap), "{gaps:?}");
    }
}

#[test]
fn a_different_or_dead_incarnation_does_not_count() {
    let later = Member { server: ServerId(2), incarnation: Incarnation(99) };
    let mut reports = healthy_reports();
    let mut second = reports.remove(&2).expect("it exists");
    second.servers[1].incarnation = later.incarnation;
    let mut rebuild = with_reports(reports);
    rebuild.on_state_report(later, WorkerId(0), second).expect("the report is valid");
    let gap = RebuildBlocker::Replaced { member: member(2), by: later, sets: vec![SET] };
    assert_eq!(rebuild.evaluate(), Err(vec![gap]));
    let reports = edited_reports(3, |it| it.dead.push(member(2)));
    assert_blocked(reports, RebuildBlocker::DeclaredDead { member: member(2), sets: vec![SET] });
}

#[test]
fn a_proposed_learner_counts_as_a_member() {
    let proposing = || edited_reports(1, |it| it.replicas[0].proposed = Some(member(4)));
    let gap = RebuildBlocker::Silent { server: ServerId(4), sets: vec![SET] };
    assert_blocked(proposing(), gap);
    let mut reports = proposing();
    reports.insert(4, state_report(4, configuration(5, 1, &[2])));
    let rebuilt = evaluate(reports).expect("the learner has reported");
    assert_eq!(set_row(&rebuilt).configuration, Some(configuration(5 + JUMP, 1, &[2])));
    // Only the primary of the newest configuration proposes.
    let reports = edited_reports(2, |it| it.replicas[0].proposed = Some(member(4)));
    assert!(evaluate(reports).is_ok());
}

#[test]
fn the_newest_configuration_counts_even_from_a_non_member() {
    // Only server 3, which is not a member, knows that server 2 became the sole primary.
    let newest = configuration(9, 2, &[]);
    let mut reports = healthy_reports();
    reports.get_mut(&3).expect("it exists").sets[0] = set_entry(Some(newest));
    let rebuilt = evaluate(reports.clone()).expect("its only member has reported");
    assert_eq!(set_row(&rebuilt).configuration, Some(configuration(9 + JUMP, 2, &[])));
    assert_eq!(set_row(&rebuilt).target, [ServerId(2)]);
    reports.get_mut(&2).expect("it exists").replicas[0].is_complete = false;
    assert_blocked(reports, RebuildBlocker::NoCopy { member: member(2), sets: vec![SET] });
}

#[test]
fn servers_must_agree_on_cluster_key_sets_and_replicas() {
    let other = ClusterId([8; 16]);
    let reports = edited_reports(3, |it| it.cluster = other);
    let both = vec![(CLUSTER, vec![ServerId(1), ServerId(2)]), (other, vec![ServerId(3)])];
    assert_blocked(reports, RebuildBlocker::Clusters { clusters: both });
    let mut rebuild = with_reports(healthy_reports());
    let mut foreign = newcomer(3);
    foreign.registration.cluster = Some(other);
    rebuild.on_restarted_server(foreign).expect("the report is valid");
    rebuild.on_disconnected(member(3), WorkerId(0));
    let gaps = rebuild.evaluate().expect_err("two clusters");
    assert!(matches!(gaps[..], [RebuildBlocker::Clusters { .. }]), "{gaps:?}");
    let more = SetEntry { set: KeySet(1), ..set_entry(None) };
    let reports = edited_reports(3, |it| it.sets.push(more));
    let gaps = evaluate(reports).expect_err("they differ");
    assert!(matches!(gaps[..], [RebuildBlocker::KeySets { .. }]), "{gaps:?}");
    let copies = |it: u16| {
        let mut rebuild = with_reports(healthy_reports());
        rebuild.settings.copies = it;
        rebuild.evaluate()
    };
    assert_eq!(copies(1), Err(vec![RebuildBlocker::Copies { said: 1, fewest: 2 }]));
    assert!(copies(3).is_ok(), "a replica may be missing");
}

#[test]
fn uninitialized_and_unknown_key_sets_are_not_invented() {
    let mut reports = healthy_reports();
    reports.values_mut().for_each(|it| it.sets[0] = set_entry(None));
    let nothing = RebuildBlocker::Nothing { silent: Vec::new(), restarted_empty: Vec::new() };
    assert_blocked(reports, nothing);
    // If all servers have restarted and report nothing, their disks may still hold everything.
    let rebuild = started((1..=3).map(newcomer).collect());
    let gaps = rebuild.evaluate().expect_err("no server has a standing");
    let anew = (1..=3).map(ServerId).collect();
    assert_eq!(gaps, [RebuildBlocker::Nothing { silent: Vec::new(), restarted_empty: anew }]);
    assert!(!gaps[0].is_transient() && !gaps[0].to_string().contains("aside"), "{}", gaps[0]);
    let mut reports = healthy_reports();
    let unknown = SetEntry { set: KeySet(1), ..set_entry(None) };
    reports.values_mut().for_each(|it| it.sets.push(unknown.clone()));
    assert_blocked(reports, RebuildBlocker::Unknown { sets: vec![KeySet(1)] });
}

#[test]
fn a_lost_key_set_stays_lost_and_requires_no_member() {
    let mut lost = set_entry(Some(configuration(5, 4, &[])));
    lost.state = SetState::Lost;
    let mut reports = healthy_reports();
    reports.values_mut().for_each(|it| it.sets[0] = lost.clone());
    // The newest view counts, although server 1 does not know of the loss.
    reports.get_mut(&1).expect("it exists").sets[0].state = SetState::Available;
    let rebuilt = evaluate(reports).expect("its members are proven dead");
    assert_eq!(set_row(&rebuilt).state, SetState::Lost);
    assert_eq!(set_row(&rebuilt).configuration, Some(configuration(5 + JUMP, 4, &[])));
    assert_eq!(rebuilt.lost, [SET]);
}

#[test]
fn a_restarted_server_does_not_become_a_member_of_a_lost_key_set() {
    // Server 2 was the last member in one incarnation, and restarts with the disk of another.
    for incarnation in [Incarnation(2), Incarnation(20)] {
        let dead = Member { incarnation, ..member(2) };
        let known = Configuration { primary: dead, ..configuration(5, 2, &[]) };
        let lost = SetEntry { state: SetState::Lost, ..set_entry(Some(known.clone())) };
        let mut reports = healthy_reports();
        reports.remove(&2);
        reports.values_mut().for_each(|it| it.sets[0] = lost.clone());
        let mut rebuild = with_reports(reports);
        rebuild.on_restarted_server(recovered(2, known)).expect("the report is valid");
        let rebuilt = rebuild.evaluate().expect("a lost key set needs no member");
        let row = set_row(&rebuilt);
        assert_eq!(row.state, SetState::Lost);
        assert_eq!(row.configuration.as_ref().map(|it| it.primary), Some(dead));
        assert_eq!(rebuilt.servers, [member(1), member(2), member(3)]);
    }
}

#[test]
fn disconnects_and_changed_reports_require_another_round() {
    let first = with_reports(healthy_reports());
    let mut again = first.again();
    assert_eq!(again.silent().len(), 3, "a new round begins with no reports");
    let (me, old) = (member(1), state_report(1, configuration(5, 1, &[2])));
    again.on_state_report(me, WorkerId(0), old).expect("an answer of the first round");
    assert_eq!(again.silent().len(), 3);
    let said = |reports| report_to(first.again(), 2, reports);
    assert!(said(healthy_reports()).repeats(&first));
    let reports = edited_reports(2, |it| it.sets[0] = set_entry(Some(configuration(6, 2, &[]))));
    assert!(!said(reports).repeats(&first));
    let mut gone = said(healthy_reports());
    gone.on_disconnected(member(2), WorkerId(0));
    assert_eq!(gone.silent(), [ServerId(2)]);
}

#[test]
fn contradicting_reports_are_an_error() {
    let breach = |change: fn(&mut WorkerStateReport)| {
        let mut it = state_report(1, configuration(5, 1, &[2]));
        change(&mut it);
        let mut rebuild = with_reports(BTreeMap::new());
        rebuild.on_state_report(member(1), WorkerId(0), it)
    };
    assert!(breach(|_| {}).is_ok());
    assert!(breach(|it| it.servers.clear()).is_err());
    assert!(breach(|it| it.sets[0].set = KeySet(3)).is_err());
    assert!(breach(|it| it.version = ViewVersion(u64::MAX)).is_err());
    let twice =
        |it: &mut WorkerStateReport| it.sets[0] = set_entry(Some(configuration(5, 1, &[1])));
    assert!(breach(twice).is_err());
    let high =
        |it: &mut WorkerStateReport| it.sets[0] = set_entry(Some(configuration(u64::MAX, 1, &[])));
    assert!(breach(high).is_err());
    let mut rebuild = with_reports(BTreeMap::new());
    let it = state_report(1, configuration(5, 1, &[2]));
    assert!(rebuild.on_state_report(member(1), WorkerId(1), it).is_err(), "it has one worker");
}

#[test]
fn key_sets_below_min_write_copies_are_reported() {
    let mut reports = healthy_reports();
    reports.values_mut().for_each(|it| it.sets[0] = set_entry(Some(configuration(6, 1, &[]))));
    let mut rebuild = with_reports(reports);
    rebuild.settings.min_write_copies = 2;
    let rebuilt = rebuild.evaluate().expect("its only member has reported");
    assert_eq!(rebuilt.below_floor, [SET]);
    assert_eq!(set_row(&rebuilt).ex_member, None);
}

#[test]
fn consecutive_key_sets_are_formatted_as_ranges() {
    let reports =
        |sets: &[u16]| format_key_sets(&sets.iter().map(|&it| KeySet(it)).collect::<Vec<_>>());
    assert_eq!(reports(&[4]), "key set 4");
    assert_eq!(reports(&[0, 1, 2, 3, 7, 9, 10]), "key sets 0 to 3, 7, 9, 10");
}
