//! Goal: a member reports its size when it changes, in a new epoch and on a new link, and at no
//! other time (rule 51).
//! Method: one worker; the test plays its engine and its metaserver.

use tandem_protocol::space::DataSize;

use super::*;

/// The key counts that the worker reports because of `input`.
fn reported(harness: &mut WorkerHarness, input: WorkerInput) -> Vec<u64> {
    harness.effects.clear();
    harness.input(input);
    let sizes = harness.effects.iter().filter_map(|effect| match effect {
        WorkerEffect::SendMeta { message: ToMeta::SetSizes(sizes) } => Some(sizes),
        _ => None,
    });
    sizes.flatten().map(|it| it.1.keys).collect()
}

fn measured(keys: u64) -> WorkerInput {
    WorkerInput::Sizes { sizes: vec![(SET, DataSize { keys, bytes: 10 })] }
}

#[test]
fn a_member_reports_only_sizes_that_the_metaserver_may_lack() {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.input(WorkerInput::MetaUp);
    assert_eq!(reported(&mut harness, measured(1)), [0; 0], "it is not a member");
    let mut harness = successor_with_a_write();
    harness.input(WorkerInput::MetaUp);
    assert_eq!(reported(&mut harness, measured(1)), [1]);
    assert_eq!(reported(&mut harness, measured(1)), [0; 0]);
    assert_eq!(reported(&mut harness, measured(2)), [2]);
    harness.learn(configuration(3, 1, &[]), &[3]);
    assert_eq!(reported(&mut harness, measured(2)), [2], "a new epoch");
    harness.input(WorkerInput::MetaDown);
    assert_eq!(reported(&mut harness, measured(3)), [0; 0]);
    assert_eq!(reported(&mut harness, WorkerInput::MetaUp), [3]);
}
