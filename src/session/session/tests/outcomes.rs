//! Goal: every outcome is classified correctly as done, not done or unknown.
//! Method: each test is one sequence of attempts, which ends with a reply, a refusal or the
//! deadline.

use super::*;

const LOST: SessionInput = SessionInput::LinkDown { link: LinkId(1) };

/// Breaks the link to S1, and returns the attempt that the session sends on the next link.
fn retry_on_new_link(harness: &mut Harness) -> Sent {
    harness.input(LOST);
    harness.tick_until(|it| matches!(it, SessionEffect::Connect { .. }));
    only(harness.link_up(S1, 2))
}

#[track_caller]
fn assert_unknown(effects: &[SessionEffect], reason: UnknownOutcomeReason) {
    assert_eq!(outcomes(effects), [SessionCallOutcome::Unknown(reason)]);
}

#[test]
fn an_answer_completes_its_call_once() {
    let mut harness = Harness::connected();
    let sent = harness.send(put());
    let effects = harness.answer(&sent, stored(1, 6));
    assert_eq!(outcomes(&effects), vec![SessionCallOutcome::Done(stored(1, 6))]);
    assert!(harness.answer(&sent, stored(1, 6)).is_empty(), "a second answer is ignored");
    assert_eq!(harness.session.outstanding(), 0);
}

#[test]
fn an_answer_on_another_link_is_ignored() {
    let mut harness = Harness::connected();
    let mut sent = harness.send(put());
    sent.link = LinkId(9);
    assert!(harness.answer(&sent, stored(1, 6)).is_empty());
    sent.link = LinkId(1);
    assert_eq!(outcomes(&harness.answer(&sent, stored(1, 6))).len(), 1);
}

#[test]
fn an_unsent_write_has_no_effect() {
    let mut harness = Harness::new();
    harness.submit(put());
    let waiting = Waiting::Primary;
    let expected = NotDoneReason::Deadline { waiting, refusal: None };
    assert_eq!(harness.tick_until_complete(), SessionCallOutcome::NotDone(expected));
}

#[test]
fn a_refused_write_has_no_effect() {
    let mut harness = Harness::connected();
    let mut sent = harness.send(put());
    let floor = Refusal::BelowWriteFloor { copies: 1, floor: 2 };
    let outcome = loop {
        harness.refuse(&sent, floor.clone());
        let effects = harness.tick_until(|it| {
            matches!(it, SessionEffect::Send { .. } | SessionEffect::Complete { .. })
        });
        if let Some(outcome) = outcomes(&effects).pop() {
            break outcome;
        }
        sent = only(sends(effects));
    };
    let expected = NotDoneReason::Deadline { waiting: Waiting::Turn, refusal: Some(floor) };
    assert_eq!(outcome, SessionCallOutcome::NotDone(expected));
}

#[test]
fn an_unanswered_write_is_unknown_at_its_deadline_and_a_read_is_not_done() {
    let mut harness = Harness::connected();
    harness.send(put());
    let waiting = Waiting::Answer;
    assert_eq!(
        harness.tick_until_complete(),
        SessionCallOutcome::Unknown(UnknownOutcomeReason::Deadline { waiting })
    );
    harness.send(get());
    let expected = NotDoneReason::Deadline { waiting, refusal: None };
    assert_eq!(harness.tick_until_complete(), SessionCallOutcome::NotDone(expected));
}

#[test]
fn a_write_whose_link_broke_stays_unknown_although_its_retry_is_refused() {
    let mut harness = Harness::connected();
    harness.send(put());
    let retry = retry_on_new_link(&mut harness);
    let effects = harness.refuse(&retry, Refusal::Lost);
    assert_unknown(&effects, UnknownOutcomeReason::Refused(Refusal::Lost));
}

#[test]
fn final_refusals_end_a_call_at_once() {
    for refusal in [
        Refusal::KeyTooLarge { bytes_max: 1 },
        Refusal::ValueTooLarge { bytes_max: 1 },
        Refusal::EmptyKey,
        Refusal::Lost,
        Refusal::UnknownSet,
        Refusal::Unsupported,
        Refusal::Malformed,
        Refusal::Full { server: ServerId(2) },
    ] {
        let mut harness = Harness::connected();
        let sent = harness.send(put());
        let effects = harness.refuse(&sent, refusal.clone());
        assert_not_done(&effects, NotDoneReason::Refused(refusal));
    }
}

#[test]
fn a_retry_keeps_number_and_base() {
    let mut harness = Harness::connected();
    let first = harness.send(put());
    assert_eq!(first.origin().number, RequestNumber(1));
    assert_eq!(first.origin().base, revision(5), "the newest answer's position");
    let read = harness.send(get());
    harness.answer(&read, absent(1, 9));
    let retry = retry_on_new_link(&mut harness);
    assert_eq!(retry.origin(), first.origin());
    assert_ne!(retry.attempt, first.attempt);
    let next = harness.send(put());
    assert_eq!(next.origin().number, RequestNumber(2));
    assert_eq!(next.origin().base, revision(9));
    assert_eq!(next.origin().answered_below, RequestNumber(1));
}

#[test]
fn the_first_base_comes_with_the_link() {
    let mut harness = Harness::with_view();
    harness.submit(put());
    let sent = only(harness.link_up(S1, 1));
    assert_eq!(sent.origin().base, revision(3));
    assert_eq!(sent.origin().session, SessionId(7));
}

#[test]
fn answered_below_is_the_lowest_unanswered_number() {
    let mut harness = Harness::connected();
    let one = harness.send(put());
    let two = harness.send(put());
    harness.answer(&two, stored(1, 6));
    let three = harness.send(put());
    assert_eq!(three.origin().answered_below, RequestNumber(1));
    harness.answer(&one, stored(1, 7));
    let four = harness.send(put());
    assert_eq!(four.origin().answered_below, RequestNumber(3));
}

#[test]
fn an_abandoned_write_counts_as_unanswered_until_its_answer_or_its_links_end() {
    let mut harness = Harness::connected();
    let abandoned = harness.send(put());
    harness.tick_until_complete();
    let next = harness.send(put());
    assert_eq!(next.origin().answered_below, RequestNumber(1));
    assert!(outcomes(&harness.answer(&abandoned, stored(1, 6))).is_empty());
    let last = harness.send(put());
    assert_eq!(last.origin().answered_below, RequestNumber(2));
}

#[test]
fn a_missing_base_is_supplied_at_once() {
    let mut harness = Harness::connected();
    let first = harness.send(put());
    let base = revision(40);
    let retry = only(sends(harness.refuse(&first, Refusal::BaseNeeded { base })));
    assert_eq!(retry.origin(), Origin { base, ..first.origin() });
    let again = harness.refuse(&retry, Refusal::BaseNeeded { base });
    assert!(sends(again).is_empty(), "the same base again waits for its turn");
    assert_eq!(harness.tick_until_sent().origin().base, base);
}

#[test]
fn a_newer_base_is_never_given_to_a_write_that_may_be_done() {
    let mut harness = Harness::connected();
    harness.send(put());
    let retry = retry_on_new_link(&mut harness);
    let effects = harness.refuse(&retry, Refusal::BaseNeeded { base: revision(40) });
    assert_unknown(&effects, UnknownOutcomeReason::Forgotten);
}

#[test]
fn a_forgotten_retry_is_unknown_and_a_forgotten_first_attempt_begins_anew() {
    let mut harness = Harness::connected();
    let first = harness.send(put());
    let forgotten = Reply::Forgotten { position: position(1, 50) };
    let anew = only(sends(harness.answer(&first, forgotten.clone())));
    assert_eq!(anew.origin().base, revision(50));
    let retry = retry_on_new_link(&mut harness);
    let effects = harness.answer(&retry, forgotten);
    assert_unknown(&effects, UnknownOutcomeReason::Forgotten);
}

/// A compare-and-swap is lost with its link, and its retry at S2 gets a mismatch. `dead` is whether
/// S1 was proven dead before the retry was sent.
fn mismatch_after_lost_attempt(dead: bool) -> (Harness, Sent, Vec<SessionEffect>) {
    let mut harness = Harness::connected();
    harness.send(cas());
    harness.input(LOST);
    let mut news = view(2, S2, &[S1, S2]);
    if dead {
        news.dead.push(S1);
    }
    assert_eq!(dials(&harness.input(SessionInput::ViewLearned(Rc::new(news)))), vec![S2]);
    let retry = only(harness.link_up(S2, 2));
    let effects = harness.answer(&retry, mismatch(2, 8));
    (harness, retry, effects)
}

#[test]
fn a_mismatch_is_conclusive_only_if_older_attempts_are_fenced() {
    let done = SessionCallOutcome::Done(mismatch(2, 8));
    let unknown = SessionCallOutcome::Unknown(UnknownOutcomeReason::Earlier(mismatch(2, 8)));
    assert_eq!(outcomes(&mismatch_after_lost_attempt(true).2), vec![done.clone()]);

    let failed = tandem_protocol::message::Outcome::ConditionFailed { index: 0 };
    for (reply, expected) in [
        (Reply::Executed { position: position(2, 9), outcome: failed }, done),
        (stored(2, 9), SessionCallOutcome::Done(stored(2, 9))),
        (Reply::Forgotten { position: position(2, 9) }, unknown.clone()),
        (Reply::Refused(Refusal::Unsupported), unknown),
    ] {
        let (mut harness, retry, effects) = mismatch_after_lost_attempt(false);
        assert_eq!(outcomes(&effects), []);
        let fence = only(sends(effects));
        assert!(matches!(fence.request.command, Command::Batch(_)));
        assert_eq!(fence.request.origin, retry.request.origin);
        assert_eq!(outcomes(&harness.answer(&fence, reply)), [expected]);
    }
}

#[test]
fn the_new_primary_resolves_a_write_that_a_deposed_primary_admitted() {
    for told in [stored(2, 8), mismatch(2, 8)] {
        let mut harness = Harness::connected();
        let first = harness.send(cas());
        let configuration = Some(configuration(2, S2));
        let effects = harness.answer(&first, Reply::Moved { configuration });
        assert_eq!((outcomes(&effects).len(), dials(&effects)), (0, vec![S2]));
        let retry = only(harness.link_up(S2, 2));
        assert_eq!(retry.origin(), first.origin());
        // The new primary has everything that the old primary's followers had, so the first attempt
        // cannot take effect later.
        assert_eq!(
            outcomes(&harness.answer(&retry, told.clone())),
            vec![SessionCallOutcome::Done(told)]
        );
    }
}

#[test]
fn a_write_that_a_deposed_primary_admitted_stays_unknown_without_a_new_primary() {
    let mut harness = Harness::connected();
    let first = harness.send(put());
    harness.answer(&first, Reply::Moved { configuration: None });
    harness.input(LOST);
    assert!(matches!(
        harness.tick_until_complete(),
        SessionCallOutcome::Unknown(UnknownOutcomeReason::Deadline { .. })
    ));
}

#[test]
fn an_unexpected_reply_is_an_error() {
    let mut harness = Harness::connected();
    let write = harness.send(put());
    let effects = harness.answer(&write, mismatch(1, 6));
    assert_unknown(&effects, UnknownOutcomeReason::UnexpectedReply);
    let read = harness.send(get());
    let effects = harness.answer(&read, stored(1, 6));
    assert_not_done(&effects, NotDoneReason::UnexpectedReply);
}

#[test]
fn outstanding_operations_are_bounded() {
    let mut harness = Harness::connected();
    for _ in 0..4 {
        harness.send(put());
    }
    let effects = harness.submit(put());
    assert_not_done(&effects, NotDoneReason::TooMany { outstanding_max: 4 });
}

#[test]
fn unanswered_attempts_of_completed_writes_have_their_own_bound() {
    let mut harness = Harness::connected();
    let mut abandoned = Vec::new();
    for _ in 0..4 * ORPHANED_ATTEMPTS_PER_OPERATION {
        abandoned.push(harness.send(put()));
        assert!(matches!(harness.tick_until_complete(), SessionCallOutcome::Unknown(_)));
    }
    assert_not_done(&harness.submit(put()), NotDoneReason::TooMany { outstanding_max: 4 });
    // Below that bound, they take nothing from the limit on operations.
    harness.answer(&abandoned[0], stored(1, 6));
    for _ in 0..4 {
        harness.send(put());
    }
}

#[test]
fn a_call_past_its_deadline_is_never_sent() {
    let mut harness = Harness::connected();
    let (call, deadline) = (CallId(99), harness.now);
    let effects =
        harness.input(SessionInput::Submit { call, request: Request::new(put()), deadline });
    assert_eq!((sends(effects).len(), harness.session.outstanding()), (0, 0));
}
