//! Goal: clients are woken in FIFO order and only for existing elements, and no wake-up is lost.
//! Method: a model of a primary whose polls never time out. Requests and replies are delayed and
//! reordered by a seed, while other clients push and pop.

use tandem_protocol::types::Op;

use super::*;

const ONE_ELEMENT: WaitInterest = WaitInterest::Elements { kind: ValueKind::List, count: 1 };

#[derive(Default)]
struct BlockingWorld {
    queues: WaitQueues,
    lists: BTreeMap<Key, KeyObservation>,
    op: u64,
    requests: Vec<WaitEffect>,
    replies: Vec<WaitInput>,
    /// The op at each reader's latest attempt.
    read_at: BTreeMap<WaiterId, u64>,
    served: Vec<u64>,
    empty_pops: usize,
}

impl BlockingWorld {
    fn input(&mut self, input: WaitInput) {
        self.queues.handle(Time(0), input, &mut self.requests);
    }

    fn join(&mut self, id: u64, keys: &[&'static str], interest: WaitInterest) {
        let keys = keys.iter().copied().map(Key::from).collect();
        self.input(WaitInput::Join { id: WaiterId(id), keys, interest });
    }

    /// Pushes or pops elements. Returns false if there is none to pop.
    fn change(&mut self, key: &Key, by: i64) -> bool {
        let old = self.lists.remove(key).map_or(0, |it| it.len);
        let len = old.saturating_add_signed(by);
        self.op += 1;
        if len > 0 {
            let revision = Revision { op: Op(self.op), ..Revision::default() };
            self.lists.insert(key.clone(), KeyObservation { revision, kind: ValueKind::List, len });
        }
        len != old
    }

    fn is_answerable(&self, request: &WaitEffect) -> bool {
        let WaitEffect::Poll { key, command: Command::AwaitChange { seen, .. } } = request else {
            return true;
        };
        self.lists.get(key).map(|it| it.revision) != *seen
    }

    fn execute(&mut self, request: WaitEffect, fails: bool) -> WaitInput {
        let (id, key) = match request {
            WaitEffect::Poll { key, .. } if fails => return WaitInput::PollFailed { key },
            WaitEffect::Poll { key, .. } => {
                return WaitInput::Observed { observation: self.lists.get(&key).copied(), key };
            }
            WaitEffect::Attempt { id, key } => (id, key),
        };
        let interest = self.queues.clients[&id].interest;
        let outcome = match interest {
            _ if fails => AttemptOutcome::Failed,
            WaitInterest::Elements { count, .. } if self.change(&key, -(count as i64)) => {
                self.served.push(id.0);
                AttemptOutcome::Served
            }
            WaitInterest::Elements { .. } => {
                self.empty_pops += 1;
                AttemptOutcome::Empty
            }
            WaitInterest::Changes => {
                self.read_at.insert(id, self.op);
                AttemptOutcome::Empty
            }
        };
        WaitInput::Attempted { id, outcome }
    }

    /// Executes a request or delivers a reply. Returns false if there is none.
    fn step(&mut self, choice: usize, fails: bool) -> bool {
        let ready = (0..self.requests.len()).filter(|it| self.is_answerable(&self.requests[*it]));
        let ready = Vec::from_iter(ready);
        let Some(choice) = choice.checked_rem(self.replies.len() + ready.len()) else {
            return false;
        };
        if let Some(index) = choice.checked_sub(self.replies.len()) {
            let request = self.requests.remove(ready[index]);
            let reply = self.execute(request, fails);
            self.replies.push(reply);
        } else {
            let reply = self.replies.remove(choice);
            self.input(reply);
        }
        true
    }

    fn settle(&mut self) {
        while self.step(0, false) {}
    }
}

#[test]
fn a_push_wakes_only_the_oldest_clients() {
    let mut world = BlockingWorld::default();
    world.join(0, &["a"], WaitInterest::Elements { kind: ValueKind::SortedSet, count: 1 });
    (1..100).rev().for_each(|id| world.join(id, &["a"], ONE_ELEMENT));
    world.settle();
    assert_eq!(world.requests.len(), 1, "the clients share one poll");
    for elements in [1, 3] {
        world.change(&"a".into(), elements);
        world.settle();
    }
    assert_eq!((&world.served[..], world.empty_pops), (&[1, 2, 3, 4][..], 0));
    assert_eq!(world.queues.clients(), 96);
}

#[test]
fn no_wake_up_is_lost() {
    let mut idle_clients = 0;
    for seed in 0..300_u64 {
        let (mut world, mut state) = (BlockingWorld::default(), seed << 32);
        let mut random = |below: u64| {
            state += 1;
            xxhash_rust::xxh3::xxh3_64(&state.to_le_bytes()) % below
        };
        for id in 0..random(200) {
            let keys = [&["a"][..], &["b"], &["a", "b"]][random(3) as usize];
            let (kind, count) = (ValueKind::List, 1 + random(2));
            match random(24) {
                0..3 => world.join(id, keys, WaitInterest::Elements { kind, count }),
                3 => world.join(id, keys, WaitInterest::Changes),
                4..8 => _ = world.change(&keys[0].into(), random(5) as i64 - 2),
                8 => {
                    let idle = world.queues.clients.iter().find(|it| it.1.attempt.is_none());
                    if let Some((&id, _)) = idle {
                        world.input(WaitInput::Leave { id });
                    }
                }
                _ => _ = world.step(random(100) as usize, random(8) == 0),
            }
        }
        world.settle();
        for (id, client) in &world.queues.clients {
            idle_clients += 1;
            for list in client.keys.iter().filter_map(|key| world.lists.get(key)) {
                let is_read = world.read_at.get(id).is_some_and(|op| *op >= list.revision.op.0);
                assert!(is_read, "seed {seed}: {client:?} is idle");
            }
        }
        assert_eq!(world.requests.len(), world.queues.keys.len(), "one poll for each key");
    }
    assert!(idle_clients > 500, "{idle_clients}");
}

#[test]
fn a_key_is_counted_while_a_client_waits_for_it() {
    let mut world = BlockingWorld::default();
    world.join(1, &["a", "b"], ONE_ELEMENT);
    world.join(2, &["b"], WaitInterest::Changes);
    assert_eq!(world.queues.key_count(), 2);
    world.input(WaitInput::Leave { id: WaiterId(1) });
    assert_eq!(world.queues.key_count(), 1);
}

#[test]
fn a_client_that_leaves_during_its_attempt_wakes_the_next() {
    let (mut world, key) = (BlockingWorld::default(), Key::from("queue"));
    (1..=2).for_each(|id| world.join(id, &["queue"], ONE_ELEMENT));
    world.change(&key, 1);
    let observation = world.lists.get(&key).copied();
    world.input(WaitInput::Observed { key: key.clone(), observation });
    world.input(WaitInput::Leave { id: WaiterId(1) });
    assert!(world.requests.contains(&WaitEffect::Attempt { id: WaiterId(2), key }));
}
