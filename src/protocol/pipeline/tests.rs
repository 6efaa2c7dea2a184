//! Goal: a long pipeline keeps using groups on a cluster that is too slow for the largest ones, and
//! writes of one key share batches.
//! Method: a scheduler whose batches the test completes, also slowly or with an error. The
//! simulator's case `random-pipelines` checks order and failures.

use super::*;
use crate::Machine;
use crate::message::{Step, StepResult};
use crate::placement::Partitioner;
use crate::time::{Span, Time};
use crate::types::Key;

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
