//! Goal: a long pipeline keeps using groups on a cluster that is too slow for the largest ones.
//! Method: one connection, and a cluster whose latency grows with the size of a batch. The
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
