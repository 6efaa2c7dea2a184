//! Goal: whatever its executor does, a script sees one state and logs at most one entry (rule 68).
//! Method: the test is the executor, in virtual time.

use tandem_protocol::collections::list::{ListEnd, ListOperation, ListReply};
use tandem_protocol::collections::{ENCODED_HEADERS, Operation, OperationReply};
use tandem_protocol::message::{
    Action, Condition, DeclineReason, FromExecutor, Only, SCRIPT_KEYS_MAX, ScriptCall,
    ScriptResult, ScriptStep, StepBoundary, StepResult, ToExecutor, Ttl,
};
use tandem_protocol::system::RESERVED_PREFIX;
use tandem_replication::effect::ScriptRun;

use super::*;
use crate::primary::{Sent, update};

const CALL: ScriptCall =
    ScriptCall { program: Key::from_static(b"program"), is_read_only: false, is_retry: false };
const FINISHED: ScriptResult = ScriptResult::Finished(Key::from_static(b"replies"));

fn script(declared: &Key, call: ScriptCall) -> Command {
    let conditions = vec![Condition::new(declared.clone(), Only::Always)];
    in_role(Batch { conditions, steps: Vec::new() }, BatchRole::Script(call))
}

/// The run that the primary has started last, if it has not been taken yet.
fn started(node: &mut Node) -> Option<ScriptRun> {
    let messages = std::mem::take(&mut node.to_executors).into_iter();
    messages.filter(|(_, message)| matches!(message, ToExecutor::Run(_))).map(|it| it.0).next_back()
}

fn start(node: &mut Node, declared: &Key, call: ScriptCall) -> (Sent, ScriptRun) {
    let sent = node.send(script(declared, call));
    (sent, started(node).expect("the keys are free"))
}

/// Returns the step's result, or `None` if the primary has cancelled the run.
fn run_step(node: &mut Node, run: ScriptRun, step: Step) -> Option<StepResult> {
    let boundary = StepBoundary::Command;
    node.answer_as_executor(run, FromExecutor::Steps(vec![ScriptStep { boundary, step }]));
    match node.to_executors.remove(0) {
        (_, ToExecutor::Results(mut answer)) => answer.results.pop(),
        message => {
            assert_eq!(message, (run, ToExecutor::Cancel));
            None
        }
    }
}

fn finish(node: &mut Node, run: ScriptRun) {
    node.answer_as_executor(run, FromExecutor::Ended(FINISHED));
}

fn result_of(node: &mut Node, sent: Sent) -> (ScriptResult, bool) {
    match outcome(node.reply(sent).expect("the script has ended")) {
        Outcome::Script { result, is_logged } => (result, is_logged),
        other => panic!("unexpected {other:?}"),
    }
}

#[test]
fn writes_wait_for_a_script_and_reads_do_not_see_it() {
    let (mut node, a, b) = (node(), key(0, 0), key(0, 1));
    let (sent, run) = start(&mut node, &a, CALL);
    run_step(&mut node, run, put(&b, "script")).expect("the key is free");
    let plain = node.send(Command::Put { key: b.clone(), value: "plain".into() });
    assert!(matches!(node.call(Command::Get { key: b.clone() }), Reply::Absent { .. }));
    let found = run_step(&mut node, run, Step::get(b.clone()));
    assert!(matches!(found, Some(StepResult::Found(value, _)) if value == "script"));
    assert_eq!(node.reply(plain), None);
    finish(&mut node, run);
    assert_eq!(result_of(&mut node, sent), (FINISHED, true));
    assert_eq!(node.stored(&b), Some("plain".into()));
}

#[test]
fn the_pops_of_one_script_encode_the_header_once() {
    let (mut node, list) = (Node::new(), key(0, 0));
    let step = |operation| Step::collection(list.clone(), &Operation::List(operation));
    let elements = (0..1_000).map(|number| Key::from(number.to_string())).collect();
    node.call(standalone(batch([step(ListOperation::push(ListEnd::Right, elements))])));
    let before = ENCODED_HEADERS.get();
    let (sent, run) = start(&mut node, &list, CALL);
    let pop = step(ListOperation::Pop { end: ListEnd::Left, count: 1 });
    for _ in 0..100 {
        run_step(&mut node, run, pop.clone()).expect("the script continues");
    }
    finish(&mut node, run);
    assert_eq!((result_of(&mut node, sent).0, ENCODED_HEADERS.get() - before), (FINISHED, 1));
    let (_, run) = start(&mut node, &list, CALL);
    let Some(StepResult::Collection(reply, _)) = run_step(&mut node, run, pop) else {
        panic!("the key is a list");
    };
    let expected = OperationReply::List(ListReply::Elements(vec!["100".into()]));
    assert_eq!(reply.decode(), Some(expected));
}

#[test]
fn only_the_retry_of_a_script_without_changes_is_logged() {
    let (mut node, a) = (node(), key(0, 0));
    for is_retry in [false, true] {
        let before = node.revision(0);
        let (sent, run) = start(&mut node, &a, ScriptCall { is_retry, ..CALL });
        run_step(&mut node, run, Step::get(a.clone()));
        finish(&mut node, run);
        assert_eq!(result_of(&mut node, sent), (FINISHED, is_retry));
        assert_eq!(node.revision(0) > before, is_retry);
    }
}

#[test]
fn two_scripts_that_need_each_others_keys_both_finish() {
    let (mut node, a, b) = (node(), key(0, 0), key(0, 1));
    let ((first, first_run), (second, second_run)) =
        (start(&mut node, &a, CALL), start(&mut node, &b, CALL));
    run_step(&mut node, first_run, put(&a, "discarded")).expect("the key is declared");
    assert_eq!(run_step(&mut node, first_run, put(&b, "first")), None);
    assert_eq!(started(&mut node), None, "it waits for both keys");
    assert_eq!(run_step(&mut node, second_run, Step::get(a.clone())), Some(StepResult::Absent));
    finish(&mut node, second_run);
    let again = started(&mut node).expect("both keys are free");
    run_step(&mut node, again, put(&b, "first")).expect("the key is now declared");
    finish(&mut node, again);
    assert_eq!([first, second].map(|sent| result_of(&mut node, sent).0), [FINISHED, FINISHED]);
    assert_eq!((node.stored(&a), node.stored(&b)), (None, Some("first".into())));
}

#[test]
fn a_script_never_sees_an_expired_key() {
    let (mut node, a, b) = (node(), key(0, 0), key(0, 1));
    node.call(standalone(batch([update(&b, Action::Put(Ttl::Milliseconds(1)), "old")])));
    // No timer runs, so the key is still stored.
    (node.now, node.are_timers_paused) = (node.now + Span::from_millis(2), true);
    let (sent, run) = start(&mut node, &a, CALL);
    assert_eq!(run_step(&mut node, run, Step::get(b.clone())), None);
    node.are_timers_paused = false;
    node.run_for(100);
    let run = started(&mut node).expect("the key has been deleted");
    assert_eq!(run_step(&mut node, run, Step::get(b.clone())), Some(StepResult::Absent));
    finish(&mut node, run);
    assert_eq!(result_of(&mut node, sent).0, FINISHED);
}

#[test]
fn the_wait_for_an_executor_shortens_no_ttl_and_prolongs_none() {
    let (mut node, a) = (node(), key(0, 0));
    let put_for = |ms, value| update(&a, Action::Put(Ttl::Milliseconds(ms)), value);
    node.call(standalone(batch([put_for(100, "old")])));
    let (sent, run) = start(&mut node, &a, CALL);
    node.run_for(200);
    assert_eq!(run_step(&mut node, run, Step::get(a.clone())), None, "the key has expired");
    node.run_for(100);
    let run = started(&mut node).expect("the key has been deleted");
    node.run_for(500);
    run_step(&mut node, run, put_for(300, "new")).expect("the key is declared");
    finish(&mut node, run);
    assert_eq!(result_of(&mut node, sent).0, FINISHED);
    node.run_for(200);
    assert_eq!(node.stored(&a), Some("new".into()));
}

#[test]
fn a_silent_executor_loses_its_keys_and_its_late_answer_is_ignored() {
    let (mut node, a) = (node(), key(0, 0));
    let (sent, run) = start(&mut node, &a, CALL);
    run_step(&mut node, run, put(&a, "script"));
    node.call(Command::Put { key: a.clone(), value: "plain".into() });
    assert_eq!(node.to_executors, [(run, ToExecutor::Cancel)]);
    let declined = ScriptResult::Declined(DeclineReason::Unavailable);
    assert_eq!(result_of(&mut node, sent), (declined, false));
    // The next script has the same ticket.
    let (next, _) = start(&mut node, &a, CALL);
    finish(&mut node, run);
    assert_eq!((node.reply(next), node.stored(&a)), (None, Some("plain".into())));
}

#[test]
fn an_invalid_step_declines_the_whole_script() {
    use DeclineReason::{Limit, OtherKeySet, Unsupported};

    let (mut node, a) = (node(), key(0, 0));
    let read_only = ScriptCall { is_read_only: true, ..CALL };
    let system_row = Key::from([RESERVED_PREFIX, b"row"].concat());
    for (call, step, reason) in [
        (CALL, Step::get(key(1, 0)), OtherKeySet),
        (CALL, put(&system_row, "forged"), Unsupported),
        (CALL, Step::publish(a.clone(), "message".into()), Unsupported),
        (CALL, put(&a, vec![0; 2 << 20]), Limit),
        (read_only, put(&a, "written"), Unsupported),
    ] {
        let (sent, run) = start(&mut node, &a, call.clone());
        if !call.is_read_only {
            run_step(&mut node, run, put(&a, "discarded"));
        }
        assert_eq!(run_step(&mut node, run, step), None);
        assert_eq!(result_of(&mut node, sent), (ScriptResult::Declined(reason), false));
        assert_eq!(node.stored(&a), None);
    }
}

#[test]
fn a_script_has_a_bounded_number_of_keys() {
    let (mut node, a) = (node(), key(0, 0));
    let (sent, run) = start(&mut node, &a, CALL);
    let mut keys = crate::primary::keys(0);
    let used = keys.position(|key| run_step(&mut node, run, Step::get(key)).is_none());
    assert_eq!(used, Some(SCRIPT_KEYS_MAX));
    assert_eq!(result_of(&mut node, sent).0, ScriptResult::Declined(DeclineReason::Limit));
}
