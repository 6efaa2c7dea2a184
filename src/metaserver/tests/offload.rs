//! Goal: a nearly full server gives up as many key sets as necessary and no more, and only to
//! servers that stay well below their thresholds; no key set ever has fewer replicas, and nothing
//! moves back.
//! Method: fake servers whose used space follows from the key sets that they hold.

use std::collections::BTreeSet;

use tandem_protocol::space::DataSize;

use super::*;

/// The size of each key set.
const SET_BYTES: u64 = 100;

/// A cluster whose servers have capacities.
struct Measured {
    cluster: MetaHarness,
    capacities: Vec<u64>,
    levels: Vec<SpaceLevel>,
    /// The first server's used bytes, regardless of the replicas that move away.
    stuck_at: Option<u64>,
    /// Each `NotInTarget` notice, as a server and a key set.
    notified: Vec<(ServerId, KeySet)>,
    /// The lowest number of members that any key set has had.
    copies_min: usize,
}

impl Measured {
    fn born(key_sets: u16, copies: u16, capacities: &[u64]) -> Measured {
        let servers = capacities.len() as u16;
        let mut measured = Measured {
            cluster: MetaHarness::initialized(settings(servers, key_sets, copies)),
            capacities: capacities.to_vec(),
            levels: vec![SpaceLevel::Ok; capacities.len()],
            stuck_at: None,
            notified: Vec::new(),
            copies_min: usize::from(copies),
        };
        measured.step();
        measured
    }

    /// The key sets of which a server is a member.
    fn held(&mut self, server: u16) -> Vec<u16> {
        let status = self.cluster.status();
        let named = |it: &&tandem_protocol::status::SetStatus| {
            let members = it.configuration.iter().flat_map(|it| it.members());
            members.map(|it| it.server).any(|it| it == ServerId(server))
        };
        status.sets.iter().filter(named).map(|it| it.set.0).collect()
    }

    fn level(&self, server: u16) -> SpaceLevel {
        self.levels[usize::from(server) - 1]
    }

    /// Every server reports its space, and half a heartbeat passes.
    fn step(&mut self) {
        for server in 1..=self.capacities.len() as u16 {
            let used = self.held(server).len() as u64 * SET_BYTES;
            let used = self.stuck_at.filter(|_| server == 1).unwrap_or(used);
            let (index, capacity) =
                (usize::from(server) - 1, self.capacities[usize::from(server) - 1]);
            let level = SpaceThresholds::default().level(used, capacity, self.levels[index]);
            self.levels[index] = level;
            if self.cluster.fake(server).up {
                let space = SpaceUsage { level, used, capacity, ..SpaceUsage::default() };
                self.cluster.send(server, ToMeta::Space(space));
            }
        }
        for (link, message) in &self.cluster.sent {
            if let ToServer::NotInTarget { sets } = message {
                let server = self.cluster.servers.iter().find(|it| it.1.link == *link);
                let server = *server.expect("it is sent to a server").0;
                self.notified.extend(sets.iter().map(|it| (server, it.0)));
            }
        }
        self.cluster.step();
        let status = self.cluster.status();
        let copies = status.sets.iter().filter_map(|it| Some(it.configuration.as_ref()?.copies()));
        self.copies_min = copies.min().unwrap_or(0).min(self.copies_min);
    }

    fn run(&mut self, steps: u32) {
        for _ in 0..steps {
            self.step();
        }
    }

    fn until(&mut self, what: &str, condition: impl Fn(&mut Measured) -> bool) {
        for _ in 0..400 {
            if condition(self) {
                return;
            }
            self.step();
        }
        panic!("timed out waiting until {what}: {:#?}", self.cluster.status());
    }

    fn moves(&self) -> usize {
        let moves = self.cluster.notes.iter();
        moves.filter(|it| matches!(it, MetaEvent::Moving { .. })).count()
    }

    fn is_settled(&mut self) -> bool {
        super::targets::is_settled(&mut self.cluster)
    }

    /// A key set that has a third replica, because it is being moved.
    fn moving_set(&mut self) -> Option<(KeySet, Configuration)> {
        let sets = self.cluster.status().sets.into_iter();
        sets.filter_map(|it| Some((it.set, it.configuration?))).find(|(_, it)| it.copies() == 3)
    }
}

#[test]
fn only_the_necessary_key_sets_move_and_none_returns() {
    // Each server has eight key sets. The first has space for six below its threshold.
    let mut measured = Measured::born(12, 2, &[750, 10_000, 10_000]);
    assert_eq!((measured.held(1).len(), measured.level(1)), (8, SpaceLevel::Hard));
    measured.until("the first server has room", |it| it.level(1) < SpaceLevel::High);
    measured.until("all is whole", Measured::is_settled);
    assert_eq!((measured.held(1).len(), measured.moves()), (6, 2));
    assert_eq!(
        measured.copies_min, 2,
        "the new replica is added before the old replica is removed"
    );
    let before = measured.cluster.status().sets;
    measured.run(400);
    assert_eq!(measured.cluster.status().sets, before, "nothing moves any more");
}

#[test]
fn a_server_that_cannot_reach_the_receiver_is_relieved_through_the_other_replica() {
    let mut measured = Measured::born(6, 2, &[10_000, 100_000, 100_000]);
    super::deadlines::cut(&mut measured.cluster, 1, 3);
    measured.until("all is whole", Measured::is_settled);
    let is_led = |it: &mut Measured, set| it.cluster.configuration(set).primary.server.0 == 1;
    let led = measured.held(1).into_iter().map(|set| is_led(&mut measured, set));
    assert_eq!(BTreeSet::from_iter(led).len(), 2, "it is a primary and a secondary");
    (measured.stuck_at, measured.copies_min) = (Some(9_900), 2);
    // Its usage does not fall, so it waits for `RELEASE_DELAY` after each move.
    for _ in 0..60 {
        measured.cluster.send(1, ToMeta::PeerUnreachable(measured.cluster.member(3)));
        measured.run(40);
    }
    assert_eq!(measured.held(1), [], "{:?}", measured.cluster.notes);
    assert_eq!(measured.copies_min, 2);
}

#[test]
fn a_full_server_is_relieved_if_one_other_replica_reaches_the_receiver() {
    // Server 1 is the primary, and server 4 is the only receiver.
    for (full, cut_off, primary) in [(3, 1, 2), (3, 2, 1), (1, 2, 3)] {
        let mut measured = Measured::born(1, 3, &[10_000; 4]);
        assert_eq!(measured.held(4), []);
        super::deadlines::cut(&mut measured.cluster, cut_off, 4);
        for (capacity, held) in [(108, vec![0]), (100, vec![])] {
            measured.capacities[usize::from(full) - 1] = capacity;
            for _ in 0..10 {
                measured.cluster.send(cut_off, ToMeta::PeerUnreachable(measured.cluster.member(4)));
                measured.run(40);
            }
            assert_eq!(measured.held(full), held, "{:?}", measured.cluster.notes);
        }
        assert_eq!(measured.cluster.configuration(0).primary.server, ServerId(primary));
        assert_eq!(measured.copies_min, 3);
    }
}

#[test]
fn replicas_that_reach_no_receiver_move_first_if_that_relieves_the_full_server() {
    for (copies, servers, full) in [(2, 4, 1), (2, 4, 2), (3, 6, 2), (2, 3, 1), (3, 5, 1)] {
        let mut measured = Measured::born(1, copies, &vec![10_000; usize::from(servers)]);
        let (members, receivers) = (1..=copies, copies + 1..=servers);
        let cut_off = members.clone().filter(|&it| it != full);
        let cuts = Vec::from_iter(cut_off.flat_map(|it| receivers.clone().map(move |to| (it, to))));
        cuts.iter().for_each(|&(from, to)| super::deadlines::cut(&mut measured.cluster, from, to));
        for round in 0..20 {
            for &(from, to) in &cuts {
                measured.cluster.send(from, ToMeta::PeerUnreachable(measured.cluster.member(to)));
            }
            if round == 1 {
                measured.capacities[usize::from(full) - 1] = 100;
            }
            measured.run(40);
        }
        let holders = Vec::from_iter((1..=servers).filter(|&it| !measured.held(it).is_empty()));
        let (expected, moves) =
            if servers == 2 * copies { (receivers, copies) } else { (members, 0) };
        assert_eq!(holders, Vec::from_iter(expected), "{:?}", measured.cluster.notes);
        assert_eq!((measured.moves(), measured.copies_min), (moves.into(), copies.into()));
    }
}

/// Servers 2 and 4 each reach two servers of their own, and server 3 reaches only the full one.
#[test]
fn blocked_writes_do_not_wait_for_the_backoff_of_a_receiver_that_has_recovered() {
    let mut measured = Measured::born(1, 2, &[10_000; 3]);
    let timeout = measured.cluster.settings.stall_timeout();
    let run = |measured: &mut Measured, timeouts| {
        let end = measured.cluster.now + timeout.scaled(timeouts, 1);
        while measured.cluster.now < end {
            measured.step();
        }
    };
    for server in [1, 2] {
        measured.cluster.fake(server).stalled_learners.insert(ServerId(3));
    }
    measured.capacities[0] = 100;
    run(&mut measured, 4);
    assert_eq!(measured.held(1), [0]);
    for server in [1, 2] {
        measured.cluster.fake(server).stalled_learners.clear();
    }
    run(&mut measured, 3);
    assert_eq!((measured.held(1), measured.copies_min), (vec![], 2));
}

#[test]
fn a_drain_does_not_hand_over_across_a_known_cut() {
    let mut measured = Measured::born(1, 3, &[10_000; 4]);
    super::deadlines::cut(&mut measured.cluster, 2, 3);
    measured.cluster.send(2, ToMeta::PeerUnreachable(measured.cluster.member(3)));
    measured.cluster.ask(ClusterRequest::Drain { server: ServerId(1), drained: true });
    measured.until("it has left", |it| it.held(1).is_empty());
    assert_eq!(measured.cluster.configuration(0).primary.server, ServerId(4));
}

#[test]
fn a_cut_off_replica_and_its_receiver_do_not_swap_forever() {
    let mut measured = Measured::born(1, 3, &[10_000; 8]);
    let pairs = (2..=8).flat_map(|from| (from + 1..=8).map(move |to| (from, to)));
    let cuts = Vec::from_iter(pairs.filter(|it| ![(2, 7), (2, 8), (4, 5), (4, 6)].contains(it)));
    for round in 0..20 {
        for &(from, to) in &cuts {
            measured.cluster.send(from, ToMeta::PeerUnreachable(measured.cluster.member(to)));
        }
        measured.capacities[0] = if round == 0 { 10_000 } else { 100 };
        measured.run(40);
    }
    assert!(measured.moves() <= 3, "{:?}", measured.cluster.notes);
}

#[test]
fn a_primary_hands_over_before_it_is_removed() {
    let mut measured = Measured::born(4, 1, &[150, 10_000, 10_000, 10_000]);
    assert_eq!(measured.held(1), [0], "as the only replica");
    measured.capacities[0] = 100;
    measured.until("the first server holds nothing", |it| it.held(1).is_empty());
    measured.until("all is whole", Measured::is_settled);
    let handed = |it: &&MetaEvent| matches!(it, MetaEvent::HandedOver { .. });
    assert_eq!(measured.cluster.notes.iter().filter(handed).count(), 1);
}

#[test]
fn nothing_moves_if_no_server_has_space() {
    // In the second case, one more key set would fill a receiver to 90 %.
    for capacities in [[850, 850, 850], [850, 1_000, 1_000]] {
        let mut measured = Measured::born(12, 2, &capacities);
        measured.run(200);
        assert_eq!((measured.level(1), measured.moves()), (SpaceLevel::High, 0), "{capacities:?}");
    }
}

#[test]
fn receivers_below_the_soft_threshold_are_preferred() {
    // One more key set fills the second server to 88 %, and the third to 30 %.
    let mut measured = Measured::born(12, 2, &[850, 1_020, 3_000]);
    measured.until("the first server has room", |it| it.level(1) < SpaceLevel::High);
    measured.until("all is whole", Measured::is_settled);
    assert_eq!((measured.held(2).len(), measured.held(3).len()), (8, 9));
    let mut tight = Measured::born(12, 2, &[850, 1_020, 850]);
    tight.until("all is whole below", |it| it.level(2) == SpaceLevel::Soft && it.is_settled());
    assert_eq!(tight.held(2).len(), 9, "it is accepted if there is no alternative");
}

#[test]
fn moves_are_limited_until_their_space_is_freed() {
    let mut measured = Measured::born(48, 2, &[10_000, 100_000, 100_000]);
    // The server stays full, regardless of the replicas that move away.
    measured.stuck_at = Some(9_900);
    measured.until("sets move", |it| it.moves() > 0);
    measured.run(350);
    assert_eq!((measured.moves(), measured.held(1).len()), (4, 28), "its destination is unknown");
    measured.run(200);
    assert_eq!((measured.moves(), measured.held(1).len()), (7, 25), "it continues slowly");
}

#[test]
fn a_surplus_replica_is_removed_only_at_its_own_request() {
    let mut measured = Measured::born(12, 2, &[850, 10_000, 10_000]);
    measured.cluster.fake(1).departs = false;
    measured.run(200);
    assert_eq!((measured.held(1).len(), measured.moves()), (8, 1), "it has not asked");
    measured.cluster.fake(1).departs = true;
    measured.until("it is let go", |it| it.held(1).len() == 7);
    // A request that names another epoch is ignored.
    let mut measured = Measured::born(12, 2, &[850, 10_000, 10_000]);
    measured.cluster.fake(1).departs = false;
    measured.run(100);
    let (set, Configuration { epoch, .. }) = measured.moving_set().expect("a move");
    measured.cluster.send(1, ToMeta::RequestRemoval { sets: vec![(set, Epoch(epoch.0 - 1))] });
    measured.run(50);
    assert_eq!(measured.held(1).len(), 8);
    measured.cluster.send(1, ToMeta::RequestRemoval { sets: vec![(set, epoch)] });
    measured.until("it is let go", |it| it.held(1).len() == 7);
}

#[test]
fn no_replica_is_removed_while_a_target_server_is_suspected() {
    let mut measured = Measured::born(12, 2, &[850, 10_000, 10_000]);
    measured.cluster.fake(1).departs = false;
    measured.until("the new copy is there", |it| it.moving_set().is_some());
    let (_, moved) = measured.moving_set().expect("a move");
    let silent = moved.secondaries.iter().find(|it| it.server != ServerId(1));
    measured.cluster.fake(silent.expect("the new replica").server.0).up = false;
    measured.run(20);
    measured.cluster.fake(1).departs = true;
    measured.run(100);
    assert_eq!(measured.held(1).len(), 8, "it is the second replica");
}

#[test]
fn a_removed_server_is_notified_once_per_link() {
    let mut measured = Measured::born(2, 1, &[10_000, 10_000, 10_000]);
    let (third, first) = (ServerId(3), ServerId(1));
    let expected = [(third, KeySet(0)), (third, KeySet(1)), (first, KeySet(1))];
    for _ in 0..2 {
        measured.cluster.restart_meta();
        measured.notified.clear();
        measured.run(40);
        for notified in expected {
            assert_eq!(
                measured.notified.iter().filter(|it| **it == notified).count(),
                1,
                "{notified:?}"
            );
        }
        assert_eq!(measured.notified.len(), 4);
    }
}

#[test]
fn a_move_to_a_server_that_fills_up_is_cancelled() {
    let mut measured = Measured::born(12, 2, &[850, 3_000, 10_000]);
    set_obeys(&mut measured.cluster, 1..=3, false);
    measured.until("a set is to move", |it| it.moves() == 1);
    let moving = measured.cluster.notes.iter().find_map(|it| match it {
        MetaEvent::Moving { set, to, .. } => Some((set.0, to.0)),
        _ => None,
    });
    let (set, receiver) = moving.expect("it is noted");
    measured.capacities[usize::from(receiver) - 1] = 800;
    measured.until("the other is full", |it| it.level(receiver) == SpaceLevel::Hard);
    set_obeys(&mut measured.cluster, 1..=3, true);
    measured.until("others have it", |it| it.level(1) < SpaceLevel::High && it.is_settled());
    assert!(!measured.held(receiver).contains(&set), "it had no room for it");
}

#[test]
fn no_replica_is_removed_before_its_replacement_is_a_member() {
    let mut measured = Measured::born(12, 2, &[850, 10_000, 10_000]);
    set_obeys(&mut measured.cluster, 1..=3, false);
    measured.until("a set is to move", |it| it.moves() == 1);
    measured.run(100);
    assert_eq!((measured.held(1).len(), measured.copies_min), (8, 2));
}

#[test]
fn a_key_set_that_fills_every_server_stops_moving() {
    const CAPACITY: u64 = 1 << 30;
    let mut measured = Measured::born(1, 2, &[CAPACITY; 3]);
    for _ in 0..100 {
        let primary = measured.cluster.configuration(0).primary.server.0;
        let size = DataSize { keys: 0, bytes: CAPACITY / 2 };
        measured.cluster.send(primary, ToMeta::SetSizes(vec![(KeySet(0), size)]));
        for server in 1..=3 {
            let used = measured.held(server).len() as u64 * CAPACITY * 92 / 100;
            let level = SpaceThresholds::default().level(used, CAPACITY, SpaceLevel::Ok);
            let space = SpaceUsage { level, used, capacity: CAPACITY, ..SpaceUsage::default() };
            measured.cluster.send(server, ToMeta::Space(space));
        }
        measured.cluster.run(Span::from_millis(500));
    }
    assert_eq!(measured.moves(), 1);
}
