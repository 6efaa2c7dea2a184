//! Goal: single requests are correct in the cases that few random worlds reach.
//! Method: one client of a quiet cluster, whose invariants check each step.

use tandem_protocol::limits::{INLINE_BYTES_MIN, RESERVATION_TIMEOUT};
use tandem_protocol::message::{
    Action, Batch, BatchRole, Command, Condition, FromExecutor, Only, Outcome, Reply, Requirement,
    Reservation, ReservationUse, ScriptCall, ScriptResult, Step, StepResult, ToExecutor,
    TransactionNonce,
};
use tandem_protocol::types::Key;
use tandem_session::blocking::POLL_TIMEOUT_MS;
use tandem_session::session::SessionCallOutcome;
use tandem_sim::clients::collections::standalone;
use tandem_sim::world::executors::RunId;
use tandem_sim::{Node, World};

use crate::primary::{in_role, results, update};
use crate::world::{Scripted, TIMEOUT, quiet, start_healthy};

const KEY: Key = Key::from_static(b"key");

/// The key is created after one poll has found it absent, and before the next poll (rule 55).
#[test]
fn a_poll_does_not_wait_for_a_change_that_has_happened() {
    let mut world = start_healthy(quiet());
    let client = world.add_client(None, None);
    world.call(client, Command::Put { key: KEY, value: "x".into() });
    let begun = world.now();
    world.call(client, Command::AwaitChange { key: KEY, seen: None, timeout_ms: POLL_TIMEOUT_MS });
    assert!(world.now().since(begun).as_millis() < 200);
}

#[test]
fn a_string_that_outgrows_its_row_keeps_its_content() {
    let mut settings = quiet();
    settings.limits.value_bytes_max = INLINE_BYTES_MIN;
    settings.limits.paged_bytes_max = 4 * INLINE_BYTES_MIN;
    let mut world = start_healthy(settings);
    let client = world.add_client(None, None);
    let append = update(&KEY, Action::Append, vec![b'x'; INLINE_BYTES_MIN as usize]);
    let reply = world.call(client, standalone(vec![append.clone(), append, Step::stat(KEY)]));
    let results = results(reply);
    assert!(matches!(results[2], StepResult::Stat(stat) if stat.length == 2 * INLINE_BYTES_MIN));
}

/// Otherwise two transactions that reserve keys in opposite orders would deadlock (rule 62).
#[test]
fn an_older_transaction_takes_the_reservation_of_a_younger_one() {
    let mut world = start_healthy(quiet());
    let client = world.add_client(None, None);
    let begun = world.now();
    for since_us in [2, 1] {
        let nonce = TransactionNonce(since_us.into());
        let reservation = Reservation { since_us, nonce, is_first_attempt: false };
        let requires = Requirement::Reserved(reservation, ReservationUse::Extend);
        let batch = Batch { conditions: vec![Condition { key: KEY, requires }], steps: Vec::new() };
        world.call(client, in_role(batch, BatchRole::Standalone));
    }
    assert!(world.now().since(begun) < RESERVATION_TIMEOUT.scaled(1, 4));
}

/// The first attempt of a script gets no reply, and its retry changes nothing. The client cannot
/// know that the first attempt will never run, so only a log entry can rule that out (rule 68).
#[test]
fn the_retry_of_a_script_is_logged_even_without_changes() {
    let mut world = start_healthy(quiet());
    let client = world.add_client(None, None);
    let batch = Batch { conditions: vec![Condition::new(KEY, Only::Always)], steps: Vec::new() };
    let call = ScriptCall { program: "program".into(), is_read_only: false, is_retry: false };
    let operation = world.submit(client, in_role(batch, BatchRole::Script(call)), TIMEOUT);

    let first = next_run(&mut world);
    world.kill(Node::Server(first.server));
    let retry = next_run(&mut world);
    let finished = ScriptResult::Finished("replies".into());
    world.answer_from_executor(retry, FromExecutor::Ended(finished));

    let SessionCallOutcome::Done(Reply::Executed { outcome, .. }) =
        world.complete(client, operation)
    else {
        panic!("the script has failed");
    };
    assert!(matches!(outcome, Outcome::Script { is_logged: true, .. }), "{outcome:?}");
    world.assert_sound();
}

/// Waits until a primary starts a script.
fn next_run(world: &mut World) -> RunId {
    world.executors.inbox.clear();
    world.until("a script", |world| !world.executors.inbox.is_empty());
    match world.executors.inbox.pop_front() {
        Some((run, ToExecutor::Run(_))) => run,
        other => panic!("a primary has sent {other:?} to its executor"),
    }
}
