//! Goal: the calls of transactions are bounded without counting as operations, a queued transaction
//! keeps its deadline, and a dropped future aborts the intents.
//! Method: the test plays the session, and completes the calls by hand.

use tandem_protocol::message::{
    Action, Batch, Decision, Only, Outcome, Reply, SizeLimits, Step, StepResult, Update,
};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, KeySet, Position, Revision, Value};
use tandem_session::coordinator::TransactionSettings;
use tandem_session::session::NotDoneReason;

use super::*;

const NOW: Time = Time(1);
const OUTSTANDING_MAX: usize = 8;

fn deadline() -> Time {
    NOW + Span::from_millis(5_000)
}

fn transactions() -> SessionTransactions {
    let settings = SessionSettings::new(SessionId(7), 0);
    SessionTransactions::new(&SessionSettings { outstanding_max: OUTSTANDING_MAX, ..settings })
}

/// Adds a transaction that deletes one key in each of three key sets, and reserves `calls`.
fn add(to: &mut SessionTransactions, calls: usize) -> oneshot::Receiver<TransactionOutcome> {
    let partitioner = Partitioner::from(3);
    let step = |set| {
        let mut keys = (0..).map(|number: u32| Key::from(number.to_string()));
        let key = keys.find(|it| partitioner.key_set(it) == KeySet(set)).expect("there is one");
        Step::update(key, Update { only: Only::Always, action: Action::Delete }, Value::new())
    };
    let batch = Batch { conditions: Vec::new(), steps: (0..3).map(step).collect() };
    let sizes = SizeLimits { key_bytes_max: 10, value_bytes_max: 10 };
    let settings =
        TransactionSettings { nonce: to.next_nonce(), partitioner, sizes, deadline: deadline() };
    let (reply, outcome) = oneshot::channel();
    to.add(Coordinator::new(batch, settings, |_| Revision::default()), calls, deadline(), reply);
    outcome
}

fn calls(of: &mut SessionTransactions) -> Vec<TransactionCall> {
    std::iter::from_fn(|| of.next_call(NOW)).collect()
}

fn succeed(transactions: &mut SessionTransactions, call: &TransactionCall) {
    let outcome = Outcome::Results(vec![StepResult::Unmet]);
    let done = SessionCallOutcome::Done(Reply::Executed { position: Position::default(), outcome });
    match call.reply_to {
        ReplyTo::Coordinator { transaction, call } => {
            transactions.on_completed(NOW, transaction, call, done);
        }
        _ => transactions.on_resolved(),
    }
}

fn is_abort(call: &TransactionCall) -> bool {
    matches!(&call.command, Command::Resolve(it) if it.resolutions[0].decision == Decision::Abort)
}

#[test]
fn a_transaction_is_one_operation_and_is_active_until_it_is_resolved() {
    let mut transactions = transactions();
    let mut outcome = add(&mut transactions, 3);
    for (name, count, operations) in [("prepare", 2, 1), ("commit", 1, 1), ("resolve", 2, 0)] {
        let round = calls(&mut transactions);
        assert_eq!(round.iter().map(|it| it.command.name()).collect::<Vec<_>>(), vec![name; count]);
        assert_eq!(transactions.session_calls_max() - count, OUTSTANDING_MAX - operations);
        assert!(!transactions.is_idle());
        round.iter().for_each(|it| succeed(&mut transactions, it));
    }
    assert!(matches!(outcome.try_recv(), Ok(TransactionOutcome::Committed { .. })));
    assert!(transactions.is_idle() && transactions.reserved_calls == 0);
}

#[test]
fn a_dropped_future_aborts_known_and_late_intents() {
    let mut transactions = transactions();
    let outcome = add(&mut transactions, 3);
    let prepares = calls(&mut transactions);
    succeed(&mut transactions, &prepares[0]);
    drop(outcome);
    transactions.cancel_dropped(NOW);
    assert!(matches!(&calls(&mut transactions)[..], [call] if is_abort(call)));
    succeed(&mut transactions, &prepares[1]);
    assert!(matches!(&calls(&mut transactions)[..], [call] if is_abort(call)));
    assert!(transactions.active.is_empty());
}

#[test]
fn a_transaction_that_does_not_fit_waits_in_order_until_its_deadline() {
    let mut transactions = transactions();
    let _first = add(&mut transactions, CALLS_MAX);
    let _second = add(&mut transactions, CALLS_MAX);
    let mut third = add(&mut transactions, 3);
    for count in [2, 1, 2] {
        let round = calls(&mut transactions);
        assert_eq!(round.len(), count, "only the first has started");
        round.iter().for_each(|it| succeed(&mut transactions, it));
    }
    assert_eq!(calls(&mut transactions).len(), 2, "only the second has started");
    assert_eq!(transactions.deadline(), Some(deadline()));
    transactions.on_time(deadline());
    let outcome = third.try_recv();
    assert!(matches!(outcome, Ok(TransactionOutcome::NotDone(NotDoneReason::Deadline { .. }))));
    assert!(transactions.queued.is_empty() && transactions.deadline().is_none());
}
