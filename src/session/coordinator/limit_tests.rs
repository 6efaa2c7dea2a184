//! Goal: `TransactionLimits` abort a transaction only while that cannot make its outcome unknown.
//! Method: a coordinator that is driven by hand.

use tandem_protocol::message::{Action, KeyMetadata, Only, Step, Update};
use tandem_protocol::types::{Key, Value};

use super::*;

const PATIENCE: Span = Span::from_millis(250);
const PARTITIONER: Partitioner = Partitioner { count: 2, by_tag: false };

fn key_in(set: u16) -> Key {
    let mut keys = (0..).map(|it: u32| Key::from(it.to_string()));
    keys.find(|it| PARTITIONER.key_set(it) == KeySet(set)).expect("every key set has keys")
}

fn start(steps: Vec<Step>, limits: TransactionLimits) -> Coordinator {
    let settings = TransactionSettings {
        nonce: TransactionNonce(1),
        partitioner: PARTITIONER,
        sizes: SizeLimits { key_bytes_max: 100, value_bytes_max: 100 },
        deadline: Time(0) + Span::from_millis(5_000),
    };
    let batch = Batch { conditions: Vec::new(), steps };
    let mut coordinator =
        Coordinator::new(batch, settings, |_| Revision::default()).with_limits(Time(0), limits);
    assert_eq!(outcome(&mut coordinator, Time(0), CoordinatorInput::Tick), None);
    coordinator
}

fn outcome(it: &mut Coordinator, now: Time, input: CoordinatorInput) -> Option<TransactionOutcome> {
    let mut effects = Vec::new();
    it.handle(now, input, &mut effects);
    effects.into_iter().find_map(|effect| match effect {
        CoordinatorEffect::Complete(outcome) => Some(outcome),
        CoordinatorEffect::Submit { .. } | CoordinatorEffect::Resolve { .. } => None,
    })
}

/// The first key set replies with one result.
fn reply(result: StepResult) -> CoordinatorInput {
    reply_from(0, result)
}

fn reply_from(set: u16, result: StepResult) -> CoordinatorInput {
    let reply =
        Reply::Executed { position: Position::default(), outcome: Outcome::Results(vec![result]) };
    CoordinatorInput::Completed {
        call: CoordinatorCall(set),
        outcome: SessionCallOutcome::Done(reply),
    }
}

#[test]
fn patience_ends_with_the_commit_which_waits_for_the_record_key_set() {
    let delete = Update { only: Only::Always, action: Action::Delete };
    let steps = [0, 1].map(|set| Step::update(key_in(set), delete.clone(), Value::new()));
    let limits = TransactionLimits { patience: Some(PATIENCE), read_bytes_max: None };
    let (mut preparing, end) = (start(steps.into(), limits), Time(0) + PATIENCE);
    let mut committing = preparing.clone();

    assert_eq!(preparing.deadline(), Some(end));
    let aborted = outcome(&mut preparing, end, CoordinatorInput::Tick);
    assert_eq!(aborted, Some(TransactionOutcome::NotDone(timed_out(Waiting::Turn))));

    assert_eq!(outcome(&mut committing, Time(1), reply(StepResult::Unmet)), None);
    let mut unanswered = committing.clone();
    assert_eq!(outcome(&mut unanswered, end, CoordinatorInput::Tick), aborted);

    assert_eq!(outcome(&mut committing, Time(2), reply_from(1, StepResult::Absent)), None);
    assert!(!committing.wants_withdrawal());
    assert_eq!(outcome(&mut committing, end, CoordinatorInput::Tick), None);
    assert!(committing.wants_withdrawal());
    assert_eq!(committing.deadline(), Some(end + WITHDRAWAL_INTERVAL));
}

#[test]
fn a_split_read_stops_at_its_size_limit() {
    let limits = TransactionLimits { patience: None, read_bytes_max: Some(5) };
    let mut coordinator = start(vec![Step::get(key_in(0)); 3], limits);
    let metadata = KeyMetadata {
        revision: None,
        kind: Default::default(),
        length: 3,
        bytes: 3,
        ttl_ms: None,
        lease: None,
    };
    let found = reply(StepResult::Found("abc".into(), metadata));
    assert_eq!(outcome(&mut coordinator, Time(1), found.clone()), None);
    let refused = NotDoneReason::Refused(Refusal::TransactionTooLarge { bytes_max: 5 });
    assert_eq!(
        outcome(&mut coordinator, Time(2), found),
        Some(TransactionOutcome::NotDone(refused))
    );
}
