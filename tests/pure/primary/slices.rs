//! Goal: a large batch is evaluated in slices, between which other keys are served. Whatever
//! happens between its slices, it takes effect once and entirely, or not at all.
//! Method: the test sends the ticks one by one, and checks the work after every input.

use tandem_protocol::collections::set::{SetOperation, SetReply};
use tandem_protocol::collections::{CollectionId, Operation, OperationReply};
use tandem_protocol::message::{Condition, Refusal, Requirement, StepResult};
use tandem_protocol::space::{SpaceLevel, SpaceUsage};
use tandem_sim::clients::collections::standalone;

use super::*;

const SLICE: u64 = 256;
const MEMBERS: u64 = 2_000;

/// A part of `SLICE / 16` elements does more than its estimate if it decodes pages.
const SLICE_WORK_MAX: u64 = 6 * SLICE;

fn node() -> Node {
    Node::with(ServerLimits { slice_work_max: SLICE, ..ServerLimits::default() })
}

fn add(key: &Key, numbers: std::ops::Range<u64>) -> Step {
    let members = numbers.map(|it| Value::from(it.to_string())).collect();
    Step::collection(key.clone(), &Operation::Set(SetOperation::Add(members)))
}

fn count(result: &StepResult) -> u64 {
    let StepResult::Collection(reply, _) = result else { panic!("unexpected {result:?}") };
    match reply.decode() {
        Some(OperationReply::Set(SetReply::Count(count))) => count,
        reply => panic!("unexpected {reply:?}"),
    }
}

impl Node {
    /// Handles an input and its completions, as a driver does before it turns to anything else.
    fn turn(&mut self, input: WorkerInput) {
        let (mut inputs, mut effects, mut reads) = (VecDeque::from([input]), Vec::new(), 0);
        while let Some(input) = inputs.pop_front() {
            reads += u64::from(matches!(input, WorkerInput::ReadDone { .. }));
            self.worker.handle(self.now, input, &mut effects);
            assert!(self.worker.slice_work() <= SLICE_WORK_MAX, "{}", self.worker.slice_work());
            inputs.extend(effects.drain(..).filter_map(|effect| self.perform(effect)));
        }
        assert!(reads <= SLICE / 4, "{reads} reads in one turn");
    }

    fn start(&mut self, command: Command) -> Sent {
        let input = self.request(command);
        self.turn(input);
        Sent(self.requests)
    }

    /// Returns the reply, and the number of ticks until then.
    fn finish(&mut self, sent: Sent) -> (Reply, u64) {
        for ticks in 0.. {
            if let Some(reply) = self.reply(sent) {
                return (reply, ticks);
            }
            assert!(self.worker.deadline() <= Some(self.now), "the worker asks for no tick");
            self.turn(WorkerInput::Tick);
        }
        unreachable!()
    }
}

#[test]
fn other_keys_are_served_during_a_large_operation() {
    let (mut node, set, other) = (node(), key(0, 0), key(0, 1));
    // The second operation must read the pages of the first.
    for first in [0, MEMBERS] {
        let large = node.start(standalone(vec![add(&set, first..first + MEMBERS)]));
        let same_key = node.start(standalone(vec![add(&set, first..first + 1)]));
        for small in [Command::Get { key: other.clone() }, standalone(vec![add(&other, 0..1)])] {
            let small = node.start(small);
            assert!(node.finish(small).1 <= 1);
        }
        let (reply, ticks) = node.finish(large);
        assert_eq!(count(&results(reply)[0]), MEMBERS);
        assert!((MEMBERS / SLICE..MEMBERS).contains(&ticks), "{ticks}");
        assert_eq!(count(&results(node.finish(same_key).0)[0]), 0, "it has waited for the latch");
    }
}

#[test]
fn a_batch_of_many_small_steps_is_sliced_and_sees_one_time() {
    let (mut node, keys) = (node(), Vec::from_iter(keys(0).take(1_000)));
    let set = |key| update(key, Action::Put(Ttl::Milliseconds(60_000)), "value");
    let sent = node.start(standalone(keys.iter().map(set).collect()));
    while !node.replies.contains_key(&sent) {
        node.now += Span::from_millis(1);
        node.turn(WorkerInput::Tick);
    }
    let stored = |key: &Key| node.store.get(KeySet(0), key).expect("it was written").expiration;
    assert!(keys.iter().all(|key| stored(key) == stored(&keys[0])));

    let sent = node.start(standalone(keys.iter().cloned().map(Step::get).collect()));
    let (reply, ticks) = node.finish(sent);
    assert!(
        results(reply).iter().filter(|it| matches!(it, StepResult::Found(..))).count() == 1_000
    );
    assert!(ticks > 10, "{ticks}");
}

#[test]
fn a_retry_during_the_evaluation_gets_the_same_outcome() {
    let mut node = node();
    let first = node.request(standalone(vec![add(&key(0, 0), 0..MEMBERS)]));
    let WorkerInput::Request { handle, request } = first.clone() else { unreachable!() };
    node.turn(first);
    node.turn(WorkerInput::Request { handle: RequestHandle { request: 1_000, ..handle }, request });
    let (reply, _) = node.finish(Sent(handle.request));
    assert_eq!(node.finish(Sent(1_000)).0, reply);
    assert_eq!(count(&results(reply)[0]), MEMBERS);
}

#[test]
fn operations_that_start_at_one_revision_get_different_ids() {
    let (mut node, sets) = (node(), [key(0, 0), key(0, 1), key(0, 2)]);
    let sent = sets.clone().map(|set| node.start(standalone(vec![add(&set, 0..MEMBERS)])));
    sent.into_iter().for_each(|it| drop(node.finish(it)));
    let ids = sets.iter().filter_map(|set| CollectionId::of(&node.stored(set)?));
    assert_eq!(BTreeSet::from_iter(ids).len(), sets.len());
}

#[test]
fn a_write_is_refused_if_the_server_becomes_full_between_its_slices() {
    let mut node = node();
    // Only the first step adds data, and it has run before the server is full.
    let stats = std::iter::repeat_n(Step::stat(key(0, 0)), 1_000);
    let sent = node.start(standalone([put(&key(0, 0), "new")].into_iter().chain(stats).collect()));
    let space = SpaceUsage { level: SpaceLevel::Hard, ..SpaceUsage::default() };
    node.turn(WorkerInput::from(space));
    assert_eq!(node.finish(sent).0, Reply::Refused(Refusal::Busy));
    assert_eq!(node.stored(&key(0, 0)), None);
}

#[test]
fn a_consumer_is_refused_if_the_reserve_runs_out_between_its_slices() {
    for (used, is_stored) in [(970, true), (990, false)] {
        let mut node = node();
        let full = SpaceUsage { level: SpaceLevel::Hard, capacity: 1_000, ..SpaceUsage::default() };
        node.turn(WorkerInput::from(SpaceUsage { used: 960, ..full }));
        let stats = std::iter::repeat_n(Step::stat(key(0, 0)), 1_000);
        let steps = [put(&key(0, 0), "new")].into_iter().chain(stats).collect();
        let conditions = vec![Condition { key: key(0, 0), requires: Requirement::Draining }];
        let (batch, role) = (Batch { conditions, steps }, BatchRole::Standalone);
        let sent = node.start(Command::Batch(Box::new(BatchCommand { batch, role })));
        node.turn(WorkerInput::from(SpaceUsage { used, ..full }));
        assert_eq!(node.finish(sent).0 != Reply::Refused(Refusal::Busy), is_stored, "{used}");
        assert_eq!(node.stored(&key(0, 0)).is_some(), is_stored, "{used}");
    }
}

#[test]
fn a_write_is_refused_if_the_server_had_space_only_between_its_slices() {
    let mut node = node();
    let space = |level| WorkerInput::from(SpaceUsage { level, ..SpaceUsage::default() });
    let stats = || std::iter::repeat_n(Step::stat(key(0, 0)), 200);
    let steps = stats().chain([put(&key(0, 0), "new")]).chain(stats().cycle().take(4_000));
    node.turn(space(SpaceLevel::Hard));
    let sent = node.start(standalone(steps.collect()));
    node.turn(space(SpaceLevel::Ok));
    (0..20).for_each(|_| node.turn(WorkerInput::Tick));
    node.turn(space(SpaceLevel::Hard));
    assert_eq!(node.finish(sent).0, Reply::Refused(Refusal::Busy));
    assert_eq!(node.stored(&key(0, 0)), None);
}

#[test]
fn a_primary_that_steps_down_abandons_the_evaluation() {
    let mut node = node();
    let sent = node.start(standalone(vec![add(&key(0, 0), 0..MEMBERS)]));
    node.turn(WorkerInput::Tick);
    let configuration = Configuration {
        loss_epoch: LossEpoch(0),
        epoch: Epoch(2),
        primary: member(2),
        secondaries: vec![member(1)],
    };
    let state = SetState::Available;
    let sets = vec![SetEntry { set: KeySet(0), configuration: Some(configuration), state }];
    let update = ViewUpdate { sets, ..ViewUpdate::default() };
    node.input(WorkerInput::FromMeta(ToServer::Update(update)));
    assert!(matches!(node.reply(sent), Some(Reply::Refused(Refusal::NotPrimary { .. }))));
    assert_eq!(node.stored(&key(0, 0)), None);
}
