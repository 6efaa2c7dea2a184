//! Goal: an executor predicts results only from current copies, and checks what it has assumed.
//! Method: the test is the primary, and answers each increment.

use std::sync::Mutex;

use tandem_protocol::message::{StepResult, StepResults};
use tandem_protocol::types::Written;

use super::*;
use crate::commands::scripts::compile::digest;

/// Runs a script on the absent key `n`, whose steps are increments. Returns the size of each
/// message with steps, and the end.
fn run(source: &'static str, first_result: StepResult) -> (Vec<usize>, FromExecutor) {
    let script = ProgramCommand::Script {
        database: Database::DEFAULT,
        digest: digest(source.as_bytes()),
        source: Some(source.into()),
        function: None,
        keys: Vec::new(),
        arguments: Vec::new(),
        is_read_only: false,
    };
    let program = Program {
        commands: vec![script],
        is_one_transaction: true,
        key_bytes_max: 100,
        reply_bytes_max: 100,
        transaction_bytes_max: 1 << 20,
        script_time_max: Duration::from_secs(1),
        script_bytes_max: 1 << 20,
        databases: 1,
    };
    let sizes = Arc::new(Mutex::new(Vec::new()));
    let later = (2..).map(|sum| StepResult::Written(Written::Counter(sum)));
    let (sent, mut results) = (sizes.clone(), std::iter::once(first_result).chain(later));
    let link = Box::new(move |message| {
        let FromExecutor::Steps(steps) = message else { return None };
        sent.lock().ok()?.push(steps.len());
        let results = steps.iter().map(|_| results.next()).collect::<Option<_>>()?;
        Some(StepResults { results, copies: Vec::new() })
    });
    let copies = vec![KeyCopy { key: "n".into(), row: None }];
    let start = ScriptStart { program: program.encode(), may_predict: true, copies };
    let end = ScriptExecutor::default().run(start, link);
    (sizes.lock().expect("nothing has panicked").clone(), end)
}

#[test]
fn a_script_finishes_only_if_its_assumptions_hold() {
    let used = "assert(redis.call('incr', 'n') == 1)\nassert(redis.call('incr', 'n') == 2)";
    let discarded = "redis.call('incr', 'n')\nassert(redis.call('incr', 'n') == 2)";
    let (right, wrong) = (StepResult::Written(Written::Counter(1)), StepResult::Corrupt);
    for source in [used, discarded] {
        // The first step is sent after a millisecond, so a busy machine needs several attempts.
        let null = FromExecutor::Ended(ScriptResult::Finished(vec![4].into()));
        assert!((0..1_000).any(|_| run(source, right.clone()) == (vec![2], null.clone())));
        assert_eq!(run(source, wrong.clone()).1, FromExecutor::Mispredicted);
    }
    let ignored = "redis.pcall('incr', 'n')";
    assert!(matches!(run(ignored, wrong).1, FromExecutor::Ended(ScriptResult::Finished(_))));
    let slow = "redis.call('incr', 'n')
        local start = os.clock() while os.clock() - start < 0.005 do end
        for _ = 1, 300 do redis.call('incr', 'n') end";
    assert_eq!(run(slow, right).0, [1, 256, 44]);
}
