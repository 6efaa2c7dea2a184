//! Goal: the replicas of a failed server are spread evenly over servers with space; a new or
//! returning server gets its share; a server that is dropped from `cluster.toml` is drained first.
//! Method: fake servers die permanently, join, or leave the settings, and the test reads their
//! replicas from the status.

use tandem_protocol::status::SetStatus;

use super::abandoned::copying;
use super::*;

/// A server's number of primaries, and its number of replicas.
pub(super) fn share(cluster: &mut MetaHarness, server: u16) -> (usize, usize) {
    let status = cluster.status();
    let configurations = status.sets.iter().filter_map(|it| it.configuration.as_ref());
    let is_on = |it: ServerId| it == ServerId(server);
    configurations.fold((0, 0), |(led, held), it| {
        let holds = it.members().any(|member| is_on(member.server));
        (led + usize::from(is_on(it.primary.server)), held + usize::from(holds))
    })
}

/// Every key set is open, and has exactly as many replicas as it should.
pub(super) fn is_settled(cluster: &mut MetaHarness) -> bool {
    let copies = usize::from(cluster.settings.copies);
    let whole = |it: &SetStatus| {
        let members = it.configuration.as_ref().map(|it| it.copies());
        it.open && it.redundant && members == Some(copies)
    };
    cluster.status().sets.iter().all(whole)
}

pub(super) fn assert_even(cluster: &mut MetaHarness, servers: &[u16]) {
    let shares: Vec<_> = servers.iter().map(|&server| share(cluster, server)).collect();
    let spread = |of: fn(&(usize, usize)) -> usize| {
        let (least, most) = (shares.iter().map(of).min(), shares.iter().map(of).max());
        most.unwrap_or(0) - least.unwrap_or(0)
    };
    assert!(spread(|it| it.0) <= 1 && spread(|it| it.1) <= 1, "{shares:?}");
}

fn replaced(cluster: &MetaHarness) -> usize {
    cluster.notes.iter().filter(|it| matches!(it, MetaEvent::Replaced { .. })).count()
}

#[test]
fn survivors_replace_each_dead_server_until_there_are_too_few() {
    let mut cluster = MetaHarness::initialized(settings(6, 24, 2));
    for dead in 1..=4 {
        cluster.kill(dead);
        cluster.run(Span::from_millis(5_000));
        assert_eq!(replaced(&cluster), usize::from(dead) - 1, "it may return");
        cluster.until("all is whole", is_settled);
        // Primaries are rebalanced a few at a time.
        cluster.run(Span::from_millis(5_000));
        let left: Vec<_> = (dead + 1..=6).collect();
        assert_even(&mut cluster, &left);
    }
    cluster.kill(5);
    cluster.run(Span::from_millis(20_000));
    assert_eq!(share(&mut cluster, 6), (24, 24), "the last one has everything");
}

#[test]
fn shortages_show_the_next_action_and_replace_skips_the_wait() {
    let mut cluster = MetaHarness::initialized(settings(3, 18, 2));
    let shortages = |cluster: &mut MetaHarness| match cluster.ask(ClusterRequest::Shortages) {
        ClusterAnswer::Shortages(found) => found,
        other => panic!("{other:?}"),
    };
    assert_eq!(shortages(&mut cluster), []);
    cluster.kill(1);
    cluster.run(Span::from_millis(2_000));
    let found = shortages(&mut cluster);
    assert_eq!((found.len(), found[0].server, found[0].sets.len()), (1, ServerId(1), 12));
    assert!(matches!(found[0].next, ShortageAction::Replaced { within }
            if within < Span::from_millis(9_000)));
    let up = cluster.ask(ClusterRequest::Replace { server: ServerId(2) });
    assert_eq!(up, ClusterAnswer::Refused(ClusterRefusal::NotAway(ServerId(2))));
    assert_eq!(replaced(&cluster), 0);
    assert_eq!(
        cluster.ask(ClusterRequest::Replace { server: ServerId(1) }),
        ClusterAnswer::Replaced
    );
    cluster.run(Span::from_millis(1_000));
    assert_eq!(replaced(&cluster), 1);
    cluster.until("all is whole", is_settled);
    assert_eq!(shortages(&mut cluster), []);
    // Each of the two others holds every key set, so neither can replace another server.
    // That is known before `replace_after` has passed.
    cluster.kill(2);
    for wait in [2_000, 15_000] {
        cluster.run(Span::from_millis(wait));
        let actions = Vec::from_iter(shortages(&mut cluster).iter().map(|it| it.next));
        assert_eq!(actions, [ShortageAction::NoRoom], "after {wait} ms");
    }
}

#[test]
fn one_receiver_is_not_promised_to_two_servers() {
    let mut cluster = MetaHarness::initialized(settings(4, 16, 3));
    cluster.kill(3);
    cluster.kill(4);
    cluster.run(Span::from_millis(2_000));
    let found = cluster.meta.overview(cluster.now).shortages;
    let promised = found.iter().filter(|it| it.next != ShortageAction::NoRoom);
    let mut sets = Vec::from_iter(promised.flat_map(|it| &it.sets));
    sets.sort_unstable();
    assert!(!found.is_empty() && sets.windows(2).all(|it| it[0] != it[1]), "{found:?}");
}

#[test]
fn a_server_that_returns_late_gets_its_share_and_moves_then_stop() {
    let mut cluster = MetaHarness::initialized(settings(3, 18, 2));
    cluster.kill(1);
    cluster.until("all is whole", is_settled);
    assert_eq!(share(&mut cluster, 1).1, 0);
    cluster.start(ServerId(1));
    cluster.until("it has its share", |it| share(it, 1).1 == 12 && is_settled(it));
    cluster.run(Span::from_millis(20_000));
    assert_even(&mut cluster, &[1, 2, 3]);
    let before = cluster.status().sets;
    cluster.run(Span::from_millis(20_000));
    assert_eq!(cluster.status().sets, before);
}

#[test]
fn a_server_that_returns_in_time_stays_in_its_targets() {
    let mut cluster = MetaHarness::initialized(settings(4, 16, 2));
    let before = share(&mut cluster, 1);
    cluster.kill(1);
    cluster.run(Span::from_millis(8_000));
    cluster.start(ServerId(1));
    cluster.until("it leads again what it led", |it| is_settled(it) && share(it, 1) == before);
    assert_eq!(replaced(&cluster), 0);
}

#[test]
fn a_new_server_gets_its_share() {
    let mut cluster = MetaHarness::initialized(settings(3, 24, 2));
    cluster.settings = settings(4, 24, 2);
    cluster.restart_meta();
    cluster.start(ServerId(4));
    cluster.until("it has its share", |it| share(it, 4).1 == 12 && is_settled(it));
    cluster.run(Span::from_millis(20_000));
    assert_even(&mut cluster, &[1, 2, 3, 4]);
}

#[test]
fn an_unlisted_server_serves_until_its_replicas_have_moved() {
    let mut cluster = MetaHarness::initialized(settings(4, 16, 2));
    cluster.settings.servers.remove(0);
    cluster.restart_meta();
    let state = |it: &mut MetaHarness| {
        let found = it.status().servers.into_iter().find(|it| it.id == ServerId(1));
        found.map(|it| it.state)
    };
    assert_eq!(state(&mut cluster), Some(ServerState::Leaving));
    let mut fewest = 2;
    for _ in 0..2_000 {
        let sets = cluster.status().sets;
        let copies = sets.iter().filter_map(|it| Some(it.configuration.as_ref()?.copies()));
        fewest = copies.min().unwrap_or(0).min(fewest);
        cluster.step();
    }
    assert_eq!((share(&mut cluster, 1), fewest), ((0, 0), 2));
    assert_eq!(state(&mut cluster), None, "it is no longer needed");
    assert!(is_settled(&mut cluster));
    assert_even(&mut cluster, &[2, 3, 4]);
}

#[test]
fn a_drained_server_is_emptied_and_gets_its_share_again() {
    let mut cluster = MetaHarness::initialized(settings(3, 18, 2));
    let unknown = ClusterAnswer::Refused(ClusterRefusal::UnknownServer(ServerId(9)));
    assert_eq!(cluster.ask(drain(9, true)), unknown);
    assert_eq!(cluster.ask(drain(1, true)), ClusterAnswer::Moving { left: 12 });
    let needed = ClusterAnswer::Refused(ClusterRefusal::Needed(ServerId(2)));
    assert_eq!(cluster.ask(drain(2, true)), needed, "two replicas need two servers");
    cluster.restart_meta();
    cluster.until("it is empty", |cluster| share(cluster, 1).1 == 0 && is_settled(cluster));
    assert_eq!(cluster.ask(drain(1, true)), ClusterAnswer::Moving { left: 0 });
    assert_eq!(cluster.ask(drain(1, false)), ClusterAnswer::Moving { left: 0 });
    cluster.until("it has its share", |cluster| share(cluster, 1).1 == 12 && is_settled(cluster));
}

#[test]
fn a_copy_is_cancelled_when_its_learner_leaves_the_target() {
    let mut cluster = copying(drain(2, true));
    cluster.ask(drain(2, false));
    cluster.ask(drain(3, true));
    cluster.until("the recovery ends", |it| {
        it.notes.iter().any(|note| matches!(note, MetaEvent::RecoveryDone { .. }))
    });
    assert!(cluster.sent.iter().any(|(_, it)| matches!(it, ToServer::CancelCopy { .. })));
}

#[test]
fn the_replication_factor_changes_online() {
    let mut cluster = MetaHarness::initialized(settings(4, 20, 2));
    let set = |cluster: &mut MetaHarness, copies| cluster.ask(ClusterRequest::SetCopies { copies });
    let too_few = ClusterAnswer::Refused(ClusterRefusal::TooFewServers { servers: 4 });
    assert_eq!(set(&mut cluster, 5), too_few);
    let floor = ClusterAnswer::Refused(ClusterRefusal::BelowFloor { floor: 1 });
    assert_eq!(set(&mut cluster, 0), floor);
    for copies in [3, 4, 1, 2] {
        assert_eq!(set(&mut cluster, copies), ClusterAnswer::Moving { left: 20 });
        cluster.settings.copies = copies;
        cluster.until("all have them", is_settled);
        assert_eq!(set(&mut cluster, copies), ClusterAnswer::Moving { left: 0 });
        cluster.run(Span::from_millis(20_000));
        assert_even(&mut cluster, &[1, 2, 3, 4]);
    }
}

/// Options for the servers 1 to `zones.len()`, in these zones.
fn zoned(zones: &[u16], key_sets: u16, copies: u16) -> MetaOptions {
    let servers = (1..).map(ServerId).zip(zones.iter().copied());
    let count = zones.len() as u16;
    MetaOptions { zones: servers.collect(), ..settings(count, key_sets, copies) }
}

/// The number of key sets with two replicas in one zone.
fn zone_conflicts(cluster: &mut MetaHarness) -> usize {
    let zones = cluster.settings.zones.clone();
    let sets = cluster.status().sets;
    let is_crowded = |it: &&SetStatus| {
        let members = it.configuration.iter().flat_map(|it| it.members());
        let mut found: Vec<_> = members.map(|it| zones[&it.server]).collect();
        found.sort_unstable();
        found.windows(2).any(|pair| pair[0] == pair[1])
    };
    sets.iter().filter(is_crowded).count()
}

#[test]
fn replicas_are_in_different_zones() {
    let mut cluster = MetaHarness::initialized(zoned(&[1, 1, 2, 2], 16, 2));
    assert_eq!(zone_conflicts(&mut cluster), 0);
    // One server of zone 2 is left, and receives all replicas of the other.
    cluster.kill(4);
    cluster.until("all is whole", is_settled);
    assert_eq!((zone_conflicts(&mut cluster), share(&mut cluster, 3).1), (0, 16));
    cluster.run(Span::from_millis(20_000));
    assert_eq!((zone_conflicts(&mut cluster), share(&mut cluster, 3).1), (0, 16));
}

#[test]
fn replicas_in_a_shared_zone_are_dropped_first() {
    let mut cluster = MetaHarness::initialized(settings(3, 12, 3));
    cluster.settings = zoned(&[1, 2, 2], 12, 3);
    cluster.restart_meta();
    assert_eq!(zone_conflicts(&mut cluster), 12);
    cluster.ask(ClusterRequest::SetCopies { copies: 2 });
    cluster.until("one copy fewer is left", |it| {
        let two = |set: &u16| it.configuration(*set).copies() == 2;
        let left: Vec<u16> = (0..12).filter(two).collect();
        let zone_conflicts = zone_conflicts(it);
        assert_eq!(
            zone_conflicts,
            12 - left.len(),
            "the remaining replicas are in different zones"
        );
        left.len() == 12
    });
}

#[test]
fn adding_zones_later_separates_the_replicas() {
    let mut cluster = MetaHarness::initialized(settings(4, 16, 2));
    cluster.settings = zoned(&[1, 1, 2, 2], 16, 2);
    assert!(zone_conflicts(&mut cluster) > 0);
    cluster.restart_meta();
    cluster.until("no zone has two copies", |it| zone_conflicts(it) == 0 && is_settled(it));
    cluster.run(Span::from_millis(20_000));
    assert_eq!(zone_conflicts(&mut cluster), 0);
}

#[test]
fn everywhere_places_every_key_set_on_every_server() {
    let everywhere = |servers| MetaOptions { everywhere: true, ..settings(servers, 8, servers) };
    let is_served =
        |cluster: &mut MetaHarness| cluster.status().sets.iter().all(|it| it.open && it.redundant);
    let mut cluster = MetaHarness::initialized(everywhere(3));
    assert_eq!(share(&mut cluster, 3).1, 8);
    let copies = cluster.ask(ClusterRequest::SetCopies { copies: 2 });
    assert_eq!(copies, ClusterAnswer::Refused(ClusterRefusal::Everywhere));
    cluster.settings = everywhere(4);
    cluster.restart_meta();
    cluster.start(ServerId(4));
    cluster.until("the new server has all", |it| share(it, 4).1 == 8 && is_served(it));
    cluster.kill(1);
    cluster.until("nothing is missing without it", |it| is_served(it) && share(it, 1).1 == 0);
    assert_eq!(cluster.ask(ClusterRequest::Shortages), ClusterAnswer::Shortages(Vec::new()));
    cluster.start(ServerId(1));
    cluster.until("it has all again", |it| share(it, 1).1 == 8 && is_served(it));
}

#[test]
fn an_administrator_chooses_a_primary() {
    let mut cluster = MetaHarness::initialized(settings(3, 6, 2));
    let configuration = cluster.configuration(0);
    let (old, new) = (configuration.primary.server, configuration.secondaries[0].server);
    let set = KeySet(0);
    let choose = |cluster: &mut MetaHarness, server| {
        cluster.ask(ClusterRequest::ChoosePrimary { set, server })
    };
    let other = ServerId(6 - old.0 - new.0);
    let refused = ClusterAnswer::Refused(ClusterRefusal::NoCopy { set, server: other });
    assert_eq!(choose(&mut cluster, other), refused);
    assert_eq!(choose(&mut cluster, new), ClusterAnswer::Moving { left: 1 });
    cluster.until("it leads", |it| it.configuration(0).primary.server == new);
    assert_eq!(choose(&mut cluster, new), ClusterAnswer::Moving { left: 0 });
    cluster.run(Span::from_millis(20_000));
    assert_eq!(cluster.configuration(0).primary.server, new, "nothing takes the choice back");
}

#[test]
fn several_new_servers_get_their_share_on_a_disk_with_other_data() {
    let mut cluster = MetaHarness::initialized(settings(3, 24, 2));
    cluster.settings = settings(6, 24, 2);
    cluster.restart_meta();
    (4..=6).for_each(|id| cluster.start(ServerId(id)));
    let space = SpaceUsage { used: 360, capacity: 1_000, ..SpaceUsage::default() };
    (1..=6).for_each(|id| cluster.send(id, ToMeta::Space(space)));
    cluster.until("shares are even", |it| {
        is_settled(it) && (1..=6).all(|server| share(it, server).1 == 8)
    });
}
