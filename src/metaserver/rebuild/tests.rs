//! Goal: rows are made only if every member of the newest configuration of every key set, and its
//! proposed learner, answer with their copies; everything that is missing is named once.
//! Method: reports of two to four servers, written by hand, with one thing changed.

use tandem_protocol::message::{Activity, Disk, LogEnd, Registration, StoredSet};
use tandem_protocol::records::SetRow;
use tandem_protocol::types::{Age, LossEpoch, Op, Place, ViewVersion};
use tandem_protocol::view::ServerEntry;

use super::*;

const CLUSTER: ClusterId = ClusterId([7; 16]);
const SET: KeySet = KeySet(0);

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

/// The report of a server that holds a copy and knows this configuration of the only key set.
fn word(server: u16, known: Configuration) -> StateReport {
    let replica = ReplicaStateReport {
        set: SET,
        activity: Some(Activity::Secondary),
        whole: true,
        proposed: None,
    };
    StateReport {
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
fn all_well() -> BTreeMap<u16, StateReport> {
    let known = || configuration(5, 1, &[2]);
    let mut words: BTreeMap<_, _> = (1..=3).map(|it| (it, word(it, known()))).collect();
    let spare = words.get_mut(&3).expect("it is there");
    spare.replicas[0] = ReplicaStateReport { activity: None, whole: false, ..spare.replicas[0] };
    words
}

fn heard(words: BTreeMap<u16, StateReport>) -> Rebuild {
    let mut rebuild = Rebuild::new(RebuildSettings {
        servers: (1..=3).map(ServerId).collect(),
        key_sets: 1,
        copies: 2,
        min_write_copies: 1,
        without: Vec::new(),
        calendar_ms: 0,
    });
    for (server, word) in words {
        rebuild.on_state_report(member(server), WorkerId(0), word).expect("it makes sense");
    }
    rebuild
}

fn judge(words: BTreeMap<u16, StateReport>) -> Result<Rebuilt, Vec<Gap>> {
    heard(words).judge()
}

fn set_row(rebuilt: &Rebuilt) -> &SetRow {
    let mut rows = rebuilt.records.iter().filter_map(|record| match record {
        MetaRecord::Set(row) => Some(row),
        _ => None,
    });
    rows.next().expect("a row of the only key set")
}

/// A restarted process that reports no disk.
fn newcomer(server: u16) -> Newcomer {
    let registration = Registration {
        server: ServerId(server),
        workers: entry(server).workers,
        cluster: Some(CLUSTER),
        highest_epoch: Epoch(1),
        inherits: Some(member(server).incarnation),
        process: 77,
    };
    Newcomer { registration, memory: None }
}

/// A restarted process that found its memory: a copy of the only key set, and this configuration.
fn recovered(server: u16, known: Configuration) -> Newcomer {
    let end = Some(LogEnd { set: SET, epoch: Epoch(3), op: Op(9) });
    let disk = Disk { place: Place([server as u8; 16]), age: Age(70) };
    let sets = vec![StoredSet { set: SET, configuration: Some(known), end }];
    Newcomer { memory: Some((disk, sets)), ..newcomer(server) }
}

/// A rebuild to which only these restarted processes have reported.
fn started(newcomers: Vec<Newcomer>) -> Rebuild {
    let mut rebuild = heard(BTreeMap::new());
    for newcomer in newcomers {
        rebuild.on_newcomer(newcomer).expect("it makes sense");
    }
    rebuild
}

#[test]
fn all_well_makes_rows_far_above_everything_heard() {
    let rebuilt = judge(all_well()).expect("all is well");
    let MetaRecord::Cluster(cluster) = &rebuilt.records[0] else { panic!("{rebuilt:?}") };
    assert_eq!((cluster.cluster, cluster.sets, cluster.copies), (CLUSTER, 1, 2));
    assert!(cluster.born);
    assert_eq!(cluster.incarnation_last, Incarnation(14 + JUMP), "server 4 is heard of");
    assert_eq!(cluster.version, ViewVersion(43 + JUMP));
    let MetaRecord::Server(server) = &rebuilt.records[1] else { panic!("{rebuilt:?}") };
    assert_eq!((server.entry.clone(), server.process, server.dead), (entry(1), 901, false));
    let row = set_row(&rebuilt);
    assert_eq!(row.configuration, Some(configuration(5 + JUMP, 1, &[2])));
    assert_eq!((row.state, &row.target), (SetState::Available, &vec![ServerId(1), ServerId(2)]));
    assert_eq!(rebuilt.records.len(), 1 + 3 + 1);
}

#[test]
fn the_loss_epoch_of_a_running_replica_s_seal_is_reserved() {
    let mut rebuild = heard(all_well());
    rebuild.on_sealed(Seal { set: SET, epoch: Epoch(5), loss_epoch: LossEpoch(1_000) });
    let reserved = rebuild
        .judge()
        .expect("all members answer")
        .records
        .into_iter()
        .find_map(|it| if let MetaRecord::Loss(row) = it { row.offered } else { None });
    assert!(reserved.is_some_and(|(_, it)| it >= LossEpoch(1_000)), "{reserved:?}");
}

#[test]
fn numbers_go_on_from_the_calendar() {
    let calendar_ms = 1_795_000_000_000;
    let mut rebuild = heard(all_well());
    rebuild.settings.calendar_ms = calendar_ms;
    let rebuilt = rebuild.judge().expect("all is well");
    let MetaRecord::Cluster(cluster) = &rebuilt.records[0] else { panic!("{rebuilt:?}") };
    assert_eq!(cluster.incarnation_last, Incarnation(calendar_ms));
    assert_eq!(cluster.version, ViewVersion(calendar_ms));
    assert_eq!(set_row(&rebuilt).configuration, Some(configuration(calendar_ms, 1, &[2])));
}

#[test]
fn nothing_is_made_while_a_server_is_missing() {
    let mut words = all_well();
    words.remove(&2);
    let gap = Gap::Silent { server: ServerId(2), sets: vec![SET] };
    assert_eq!(judge(words), Err(vec![gap.clone()]));
    assert!(gap.may_pass() && gap.to_string().contains("server 2 did not respond"), "{gap}");
    // The same if it holds nothing: only it may know of a later configuration.
    let mut words = all_well();
    words.remove(&3);
    assert_eq!(judge(words), Err(vec![Gap::Silent { server: ServerId(3), sets: Vec::new() }]));
    // The same if one of its two workers did not answer.
    let mut words = all_well();
    let second = ([127, 0, 0, 1], 8_000).into();
    words.get_mut(&2).expect("it is there").servers[1].workers.push(second);
    assert_eq!(judge(words), Err(vec![Gap::Silent { server: ServerId(2), sets: vec![SET] }]));
}

#[test]
fn a_server_that_no_configuration_names_but_the_newest_is_asked_for_too() {
    let mut words = all_well();
    words.get_mut(&1).expect("it is there").sets[0] = set_entry(Some(configuration(6, 1, &[4])));
    let rebuild = heard(words);
    assert_eq!(rebuild.expected(), (1..=4).map(ServerId).collect::<Vec<_>>());
    assert_eq!(rebuild.silent(), [ServerId(4)]);
    let gap = Gap::Silent { server: ServerId(4), sets: vec![SET] };
    assert_eq!(rebuild.judge(), Err(vec![gap]));
}

#[test]
fn a_member_without_its_memory_does_not_count() {
    let mut words = all_well();
    words.get_mut(&2).expect("it is there").replicas[0].whole = false;
    assert_eq!(judge(words), Err(vec![Gap::NoCopy { member: member(2), sets: vec![SET] }]));
    // A process that was started since and reports no disk does not count either.
    let after = |gone: u16| {
        let mut rebuild = heard(all_well());
        rebuild.on_newcomer(newcomer(gone)).expect("it makes sense");
        rebuild.on_gone(member(gone), WorkerId(0));
        assert!(rebuild.silent().is_empty());
        rebuild.judge()
    };
    let gap = Gap::StartedAnew { member: member(2), sets: vec![SET] };
    assert_eq!(after(2), Err(vec![gap]));
    // A restarted server that held nothing is not needed.
    assert_eq!(after(3).map(|it| it.servers), Ok(vec![member(1), member(2)]));
}

#[test]
fn disks_are_enough() {
    let known = || configuration(5, 1, &[2]);
    let older = configuration(4, 2, &[1]);
    let all = || vec![recovered(1, known()), recovered(2, older.clone()), recovered(3, known())];
    let rebuilt = started(all()).judge().expect("all memory is there");
    assert_eq!(set_row(&rebuilt).configuration, Some(configuration(5 + JUMP, 1, &[2])));
    assert_eq!((rebuilt.cluster, rebuilt.sets), (CLUSTER, 1));
    assert_eq!(rebuilt.servers, [member(1), member(2), member(3)]);
    let disks = rebuilt.records.iter().filter_map(|record| match record {
        MetaRecord::Disk(row) => Some((row.server.0, row.age)),
        _ => None,
    });
    assert!(disks.eq([(1, Age(70)), (2, Age(70)), (3, Age(70))]), "{rebuilt:?}");
    // Some servers may have run all the time.
    let mut rebuild = heard(all_well());
    rebuild.on_gone(member(2), WorkerId(0));
    rebuild.on_newcomer(recovered(2, known())).expect("it makes sense");
    assert!(rebuild.judge().is_ok());
    // Only server 3 itself has heard that it became the only member: its copy is needed.
    let mut later = all();
    later[2] = recovered(3, configuration(6, 3, &[]));
    assert!(started(later.clone()).judge().is_ok());
    later[2].memory.as_mut().expect("it has some").1[0].end = None;
    let gap = Gap::NoCopy { member: member(3), sets: vec![SET] };
    assert_eq!(started(later).judge(), Err(vec![gap]));
}

/// The disk of server 2 has an earlier incarnation than the others know.
fn with_earlier_memory(known: &Configuration) -> (Vec<Newcomer>, Member) {
    let mut old = recovered(2, configuration(4, 1, &[2]));
    old.registration.inherits = Some(Incarnation(3));
    let found = Member { incarnation: Incarnation(3), ..member(2) };
    (vec![recovered(1, known.clone()), old, recovered(3, known.clone())], found)
}

#[test]
fn an_earlier_memory_counts_beside_another_member() {
    let (all, found) = with_earlier_memory(&configuration(5, 1, &[2]));
    let rebuilt = started(all).judge().expect("server 1 has everything");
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
    let rebuilt = rebuild.judge().expect("all memory is there");
    let row = set_row(&rebuilt).configuration.as_ref().expect("it has one");
    assert!(row.members().all(|it| it.incarnation == later), "{row:?}");
}

#[test]
fn an_earlier_memory_of_the_only_member_does_not_count() {
    let (all, found) = with_earlier_memory(&configuration(5, 2, &[]));
    let gap = Gap::OtherMemory { member: member(2), found, sets: vec![SET] };
    assert_eq!(started(all.clone()).judge(), Err(vec![gap]));
    // An administrator may give up what only that memory held.
    let mut rebuild = started(all);
    rebuild.settings.without = vec![ServerId(2)];
    let rebuilt = rebuild.judge().expect("that is accepted");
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
    assert!(rebuild(&[]).judge().is_err());
    let rebuilt = rebuild(&[3]).judge().expect("no key set needs it");
    assert!(rebuilt.given_up.is_empty());
    // To give up a server that answers changes nothing.
    assert!(rebuild(&[2, 3]).judge().is_ok_and(|it| it.given_up.is_empty()));
}

#[test]
fn a_copy_of_a_disk_does_not_take_the_place_of_a_server_that_runs() {
    let first = heard(all_well());
    let mut next = first.again();
    let copy = recovered(2, configuration(1, 2, &[]));
    next.on_newcomer(copy).expect("it makes sense");
    assert_eq!(next.silent().len(), 3, "server 2 runs, and has not answered yet");
    next.on_gone(member(2), WorkerId(0));
    assert_eq!(next.silent(), [ServerId(1), ServerId(3)]);
}

#[test]
fn disks_and_cluster_toml_agree_on_the_number_of_key_sets() {
    for said in [0, 2] {
        let known = || configuration(5, 1, &[2]);
        let mut rebuild = started((1..=3).map(|it| recovered(it, known())).collect());
        rebuild.settings.key_sets = said;
        let gaps = rebuild.judge().expect_err("they differ");
        let gap = Gap::KeySetsSaid { said: usize::from(said), found: 1 };
        assert!(gaps.contains(&gap), "{gaps:?}");
    }
}

#[test]
fn another_incarnation_or_one_called_dead_is_not_the_member() {
    let later = Member { server: ServerId(2), incarnation: Incarnation(99) };
    let mut words = all_well();
    let mut second = words.remove(&2).expect("it is there");
    second.servers[1].incarnation = later.incarnation;
    let mut rebuild = heard(words);
    rebuild.on_state_report(later, WorkerId(0), second).expect("it makes sense");
    let gap = Gap::Replaced { member: member(2), by: later, sets: vec![SET] };
    assert_eq!(rebuild.judge(), Err(vec![gap]));
    let mut words = all_well();
    words.get_mut(&3).expect("it is there").dead.push(member(2));
    assert_eq!(judge(words), Err(vec![Gap::CalledDead { member: member(2), sets: vec![SET] }]));
}

#[test]
fn a_proposed_learner_counts_as_a_member() {
    let proposing = || {
        let mut words = all_well();
        words.get_mut(&1).expect("it is there").replicas[0].proposed = Some(member(4));
        words
    };
    let gap = Gap::Silent { server: ServerId(4), sets: vec![SET] };
    assert_eq!(judge(proposing()), Err(vec![gap]));
    let mut words = proposing();
    words.insert(4, word(4, configuration(5, 1, &[2])));
    let rebuilt = judge(words).expect("the learner is there");
    assert_eq!(set_row(&rebuilt).configuration, Some(configuration(5 + JUMP, 1, &[2])));
    // Only the primary of the newest configuration proposes.
    let mut words = all_well();
    words.get_mut(&2).expect("it is there").replicas[0].proposed = Some(member(4));
    assert!(judge(words).is_ok());
}

#[test]
fn the_newest_configuration_counts_whoever_knows_it() {
    // Only server 3, which is no member, heard that server 2 became primary alone.
    let newest = configuration(9, 2, &[]);
    let mut words = all_well();
    words.get_mut(&3).expect("it is there").sets[0] = set_entry(Some(newest));
    let rebuilt = judge(words.clone()).expect("its only member is there");
    assert_eq!(set_row(&rebuilt).configuration, Some(configuration(9 + JUMP, 2, &[])));
    assert_eq!(set_row(&rebuilt).target, [ServerId(2)]);
    words.get_mut(&2).expect("it is there").replicas[0].whole = false;
    assert_eq!(judge(words), Err(vec![Gap::NoCopy { member: member(2), sets: vec![SET] }]));
}

#[test]
fn servers_agree_on_cluster_key_sets_and_copies() {
    let other = ClusterId([8; 16]);
    let mut words = all_well();
    words.get_mut(&3).expect("it is there").cluster = other;
    let both = vec![(CLUSTER, vec![ServerId(1), ServerId(2)]), (other, vec![ServerId(3)])];
    assert_eq!(judge(words), Err(vec![Gap::Clusters { clusters: both }]));
    let mut rebuild = heard(all_well());
    let mut foreign = newcomer(3);
    foreign.registration.cluster = Some(other);
    rebuild.on_newcomer(foreign).expect("it makes sense");
    rebuild.on_gone(member(3), WorkerId(0));
    let gaps = rebuild.judge().expect_err("two clusters");
    assert!(matches!(gaps[..], [Gap::Clusters { .. }]), "{gaps:?}");
    let mut words = all_well();
    let more = SetEntry { set: KeySet(1), ..set_entry(None) };
    words.get_mut(&3).expect("it is there").sets.push(more);
    let gaps = judge(words).expect_err("they differ");
    assert!(matches!(gaps[..], [Gap::KeySets { .. }]), "{gaps:?}");
    let copies = |it: u16| {
        let mut rebuild = heard(all_well());
        rebuild.settings.copies = it;
        rebuild.judge()
    };
    assert_eq!(copies(1), Err(vec![Gap::Copies { said: 1, fewest: 2 }]));
    assert!(copies(3).is_ok(), "a copy may be missing");
}

#[test]
fn unborn_and_unknown_key_sets_are_not_made_up() {
    let mut words = all_well();
    words.values_mut().for_each(|it| it.sets[0] = set_entry(None));
    let nothing = Gap::Nothing { silent: Vec::new(), anew: Vec::new() };
    assert_eq!(judge(words), Err(vec![nothing]));
    // If all servers were started since and report nothing, their disks may hold everything.
    let rebuild = started((1..=3).map(newcomer).collect());
    let gaps = rebuild.judge().expect_err("nobody has a standing");
    let anew = (1..=3).map(ServerId).collect();
    assert_eq!(gaps, [Gap::Nothing { silent: Vec::new(), anew }]);
    assert!(!gaps[0].may_pass() && !gaps[0].to_string().contains("aside"), "{}", gaps[0]);
    let mut words = all_well();
    let unknown = SetEntry { set: KeySet(1), ..set_entry(None) };
    words.values_mut().for_each(|it| it.sets.push(unknown.clone()));
    assert_eq!(judge(words), Err(vec![Gap::Unknown { sets: vec![KeySet(1)] }]));
}

#[test]
fn a_lost_key_set_stays_lost_and_needs_nobody() {
    let mut lost = set_entry(Some(configuration(5, 4, &[])));
    lost.state = SetState::Lost;
    let mut words = all_well();
    words.values_mut().for_each(|it| it.sets[0] = lost.clone());
    // The newest view counts: server 1 has not heard of the loss.
    words.get_mut(&1).expect("it is there").sets[0].state = SetState::Available;
    let rebuilt = judge(words).expect("its members are proven dead");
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
        let mut words = all_well();
        words.remove(&2);
        words.values_mut().for_each(|it| it.sets[0] = lost.clone());
        let mut rebuild = heard(words);
        rebuild.on_newcomer(recovered(2, known)).expect("it makes sense");
        let rebuilt = rebuild.judge().expect("a lost key set needs no member");
        let row = set_row(&rebuilt);
        assert_eq!(row.state, SetState::Lost);
        assert_eq!(row.configuration.as_ref().map(|it| it.primary), Some(dead));
        assert_eq!(rebuilt.servers, [member(1), member(2), member(3)]);
    }
}

#[test]
fn who_leaves_is_missing_and_what_changes_is_asked_again() {
    let first = heard(all_well());
    let mut again = first.again();
    assert_eq!(again.silent().len(), 3, "a new round begins with nobody");
    let (me, old) = (member(1), word(1, configuration(5, 1, &[2])));
    again.on_state_report(me, WorkerId(0), old).expect("an answer of the first round");
    assert_eq!(again.silent().len(), 3);
    let said = |words: BTreeMap<u16, StateReport>| {
        let mut again = first.again();
        for (server, word) in words {
            let word = StateReport { round: 2, ..word };
            again.on_state_report(member(server), WorkerId(0), word).expect("it makes sense");
        }
        again
    };
    assert!(said(all_well()).repeats(&first));
    let mut words = all_well();
    words.get_mut(&2).expect("it is there").sets[0] = set_entry(Some(configuration(6, 2, &[])));
    assert!(!said(words).repeats(&first));
    let mut gone = said(all_well());
    gone.on_gone(member(2), WorkerId(0));
    assert_eq!(gone.silent(), [ServerId(2)]);
}

#[test]
fn contradicting_reports_are_an_error() {
    let breach = |change: fn(&mut StateReport)| {
        let mut it = word(1, configuration(5, 1, &[2]));
        change(&mut it);
        let mut rebuild = heard(BTreeMap::new());
        rebuild.on_state_report(member(1), WorkerId(0), it)
    };
    assert!(breach(|_| {}).is_ok());
    assert!(breach(|it| it.servers.clear()).is_err());
    assert!(breach(|it| it.sets[0].set = KeySet(3)).is_err());
    assert!(breach(|it| it.version = ViewVersion(u64::MAX)).is_err());
    let twice = |it: &mut StateReport| it.sets[0] = set_entry(Some(configuration(5, 1, &[1])));
    assert!(breach(twice).is_err());
    let high = |it: &mut StateReport| it.sets[0] = set_entry(Some(configuration(u64::MAX, 1, &[])));
    assert!(breach(high).is_err());
    let mut rebuild = heard(BTreeMap::new());
    let it = word(1, configuration(5, 1, &[2]));
    assert!(rebuild.on_state_report(member(1), WorkerId(1), it).is_err(), "it has one worker");
}

#[test]
fn below_the_write_floor_is_said() {
    let mut words = all_well();
    words.values_mut().for_each(|it| it.sets[0] = set_entry(Some(configuration(6, 1, &[]))));
    let mut rebuild = heard(words);
    rebuild.settings.min_write_copies = 2;
    let rebuilt = rebuild.judge().expect("its only member is there");
    assert_eq!(rebuilt.below_floor, [SET]);
    assert_eq!(set_row(&rebuilt).ex_member, None);
}

#[test]
fn key_sets_are_named_in_runs() {
    let words =
        |sets: &[u16]| sets_in_words(&sets.iter().map(|&it| KeySet(it)).collect::<Vec<_>>());
    assert_eq!(words(&[4]), "key set 4");
    assert_eq!(words(&[0, 1, 2, 3, 7, 9, 10]), "key sets 0 to 3, 7, 9, 10");
}
