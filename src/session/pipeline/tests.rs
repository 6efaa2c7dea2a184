//! Goal: a long pipeline keeps using groups on a cluster that is too slow for the largest ones, and
//! writes of one key share batches. A group has only connections that use its record key set.
//! Method: a scheduler whose batches the test completes, also slowly or with an error. The
//! simulator's case `random-pipelines` checks order and failures.

use tandem_protocol::Machine;
use tandem_protocol::message::{Step, StepResult};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, KeySet};

use super::*;

const COMMANDS: usize = 4_096;

/// Runs a pipeline, and returns the number of its batches.
fn count_batches(scheduler: &mut PipelineScheduler<()>, now: &mut Time, step_ms: u64) -> usize {
    let mut pipeline = OrderedPipeline::new(Partitioner::from(64), COMMANDS);
    (0..COMMANDS).for_each(|it| pipeline.push([Step::get(Key::from(it.to_string()))]));
    let mut input = SchedulerInput::Submit { connection: ConnectionId(0), pipeline };
    let (mut effects, mut batches) = (Vec::new(), 0);
    loop {
        scheduler.handle(*now, input, &mut effects);
        scheduler.handle(*now, SchedulerInput::Tick, &mut effects);
        let Some(SchedulerEffect::Execute { id, batch, owner }) = effects.pop() else {
            return batches;
        };
        batches += 1;
        let latency = Span::from_millis(10 + step_ms * batch.steps.len() as u64);
        let (elapsed, result) = match owner {
            BatchOwner::Group { patience } if latency > patience => {
                (patience, Err(BatchFailure::Unavailable(())))
            }
            _ => (latency, Ok(vec![StepResult::Absent; batch.steps.len()])),
        };
        *now += elapsed;
        input = SchedulerInput::Executed { id, result };
    }
}

#[test]
fn groups_shrink_on_a_slow_cluster_and_grow_again() {
    let (mut scheduler, mut now) = (PipelineScheduler::new(1), Time(0));
    assert_eq!(count_batches(&mut scheduler, &mut now, 0), 1);
    let slow = count_batches(&mut scheduler, &mut now, 1);
    assert!(slow < COMMANDS / 4, "{slow} batches");
    count_batches(&mut scheduler, &mut now, 0);
    assert_eq!(count_batches(&mut scheduler, &mut now, 0), 1);
}

/// Handles inputs, and returns the batches that they start, with their numbers of steps.
fn started(
    scheduler: &mut PipelineScheduler<()>,
    now: Time,
    inputs: impl IntoIterator<Item = SchedulerInput<()>>,
) -> (Vec<BatchId>, Vec<usize>) {
    let mut effects = Vec::new();
    inputs.into_iter().for_each(|it| scheduler.handle(now, it, &mut effects));
    let batch = |effect| match effect {
        SchedulerEffect::Execute { id, batch, .. } => Some((id, batch.steps.len())),
        SchedulerEffect::Return { .. } => None,
    };
    effects.into_iter().filter_map(batch).unzip()
}

#[test]
fn writes_of_one_key_share_a_batch_unless_it_is_refused_or_slow() {
    let write = |connection| {
        let mut pipeline = OrderedPipeline::new(Partitioner::from(64), 1);
        pipeline.push([Step::publish("key".into(), "value".into())]);
        SchedulerInput::Submit { connection: ConnectionId(connection), pipeline }
    };
    let (scheduler, now) = (&mut PipelineScheduler::new(1), Time(0));
    let (first, steps) = started(scheduler, now, (0..4).map(write));
    assert_eq!(steps, [1]);
    let done = SchedulerInput::Executed { id: first[0], result: Ok(vec![StepResult::Unchanged]) };
    let (shared, steps) = started(scheduler, now, [done, write(4), write(5)]);
    assert_eq!(steps, [3]);
    let result = Err(BatchFailure::Refused(()));
    let refused = SchedulerInput::Executed { id: shared[0], result };
    assert_eq!(started(scheduler, now, [refused, write(6), write(7)]).1, [2, 1, 1, 1]);
    let late = now + Span::from_millis(3_000);
    assert_eq!(started(scheduler, late, [SchedulerInput::Tick, write(8)]).1, [1, 1, 1]);
}

/// The pipeline of a connection that writes the key `name` in each of `sets`.
fn writes(
    connection: u64,
    name: &str,
    sets: [u16; 3],
    recent: RecentKeySets,
) -> SchedulerInput<()> {
    let partitioner = Partitioner::from(64);
    let mut pipeline = OrderedPipeline::new(partitioner, sets.len()).with_recent_sets(recent);
    for set in sets {
        let mut keys = (0..).map(|it: u32| Key::from(format!("{name}{it}")));
        let key = keys.find(|it| partitioner.key_set(it) == KeySet(set)).expect("it has keys");
        pipeline.push([Step::publish(key, "value".into())]);
    }
    SchedulerInput::Submit { connection: ConnectionId(connection), pipeline }
}

#[test]
fn a_connection_shares_only_commits_in_key_sets_that_it_uses() {
    let (none, mut recent) = (RecentKeySets::default, RecentKeySets::default());
    recent.insert(KeySet(63));
    let mut expired = recent.clone();
    (0..2 * 8 * 64).for_each(|_| expired.advance(64));
    let inputs = [
        writes(0, "a", [1, 2, 3], none()),
        writes(1, "b", [1, 2, 63], none()),
        writes(2, "c", [1, 2, 3], recent),
        writes(3, "d", [1, 2, 3], expired),
        writes(4, "e", [0, 2, 3], none()),
        // Its group would conflict with that of the first connection.
        writes(5, "a", [1, 2, 9], none()),
        SchedulerInput::Tick,
    ];
    assert_eq!(started(&mut PipelineScheduler::new(1), Time(0), inputs).1, [9, 6]);
}

#[test]
fn connections_that_write_random_keys_share_a_group_from_the_start() {
    let mut histories = vec![RecentKeySets::default(); 50];
    let mut groups = Vec::new();
    for round in 0..100 {
        let submit = |(connection, recent): (u64, &mut RecentKeySets)| {
            let mut pipeline = OrderedPipeline::new(Partitioner::from(64), 16)
                .with_recent_sets(std::mem::take(recent));
            for key in (0..16).map(|index| Key::from(format!("{round}/{connection}/{index}"))) {
                pipeline.push([Step::publish(key, "value".into())]);
            }
            SchedulerInput::Submit { connection: ConnectionId(connection), pipeline }
        };
        let inputs = (0..).zip(&mut histories).map(submit).chain([SchedulerInput::Tick]);
        let scheduler = &mut PipelineScheduler::new(1);
        let (ids, steps) = started(scheduler, Time(0), inputs);
        groups.push(ids.len());
        let mut effects = Vec::new();
        for (id, steps) in ids.into_iter().zip(steps) {
            let result = Ok(vec![StepResult::Unchanged; steps]);
            scheduler.handle(Time(0), SchedulerInput::Executed { id, result }, &mut effects);
        }
        for effect in effects {
            let SchedulerEffect::Return { connection, pipeline } = effect else { panic!() };
            histories[connection.0 as usize] = pipeline.into_recent_sets();
        }
    }
    assert!(groups.iter().sum::<usize>() <= 104, "{groups:?}");
}

#[test]
fn a_new_connection_with_a_few_fixed_keys_depends_on_no_other_key_set() {
    for (sets, commands, is_independent) in [(7, 7, true), (10, 10, false), (10, 21, true)] {
        let mut recent = RecentKeySets::default();
        for set in (0..sets).cycle().take(commands) {
            recent.advance(64);
            recent.insert(KeySet(set));
        }
        assert_eq!(!recent.contains(KeySet(63)), is_independent, "{commands} in {sets} key sets");
    }
}
