//! Goal: calls reach their primary despite refusals, broken links and view changes.
//! Method: as in the parent module. Failures are inputs, and the clock jumps from timer to timer.

use super::*;

#[test]
fn view_requests_back_off_exponentially() {
    let mut harness = Harness::new();
    let start = harness.now;
    let effects = harness.submit(get());
    assert!(asks_for_view(&effects));
    let mut delays = Vec::new();
    for _ in 0..8 {
        let before = harness.now;
        // An empty view.
        harness.input(SessionInput::ViewLearned(Rc::new(View::default())));
        assert!(asks_for_view(&harness.tick_until(|it| *it == SessionEffect::FetchView)));
        delays.push(harness.now.since(before));
    }
    assert!(harness.now.since(start) < Span::from_millis(5_000));
    assert!(delays[0] <= Span::from_millis(11) && delays[0] >= Span::from_millis(5));
    assert!(delays.iter().all(|&delay| delay <= Span::from_millis(201)));
    assert!(delays[7] >= Span::from_millis(100));
}

#[test]
fn one_dial_serves_all_calls_to_a_worker() {
    let mut harness = Harness::with_view();
    let first = harness.submit(get());
    let second = harness.submit(put());
    assert_eq!(dials(&first), vec![S1]);
    assert!(dials(&second).is_empty());
    assert_eq!(harness.link_up(S1, 1).len(), 2);
}

#[test]
fn a_failed_dial_is_tried_again_later_and_the_view_is_asked_for() {
    let mut harness = Harness::with_view();
    harness.submit(get());
    let effects = harness.input(SessionInput::ConnectFailed { peer: S1, worker: W0 });
    assert!(asks_for_view(&effects) && dials(&effects).is_empty());
    let before = harness.now;
    let effects = harness.tick_until(|it| matches!(it, SessionEffect::Connect { .. }));
    assert_eq!(dials(&effects), vec![S1]);
    assert!(harness.now > before);
}

#[test]
fn a_revocation_ends_calls_without_a_link_and_keeps_unanswered_writes_unknown() {
    let mut harness = Harness::connected();
    harness.send(put());
    assert!(outcomes(&harness.input(SessionInput::Revoked)).is_empty(), "it may still be answered");
    harness.input(SessionInput::LinkDown { link: LinkId(1) });
    harness.submit(put());
    let unknown =
        SessionCallOutcome::Unknown(UnknownOutcomeReason::Refused(Refusal::CertificateRevoked));
    let not_done = SessionCallOutcome::NotDone(NotDoneReason::Refused(Refusal::CertificateRevoked));
    assert_eq!(outcomes(&harness.input(SessionInput::Revoked)), vec![unknown, not_done]);
}

#[test]
fn a_refusal_with_a_newer_configuration_leads_to_its_primary_at_once() {
    let mut harness = Harness::connected();
    let sent = harness.send(put());
    let configuration = Some(configuration(2, S2));
    let effects = harness.refuse(&sent, Refusal::NotPrimary { configuration });
    assert_eq!(dials(&effects), vec![S2]);
    let retry = only(harness.link_up(S2, 2));
    assert_eq!(retry.origin(), sent.origin());
}

#[test]
fn a_refusal_without_a_newer_configuration_backs_off_and_requests_a_view() {
    let mut harness = Harness::connected();
    let sent = harness.send(put());
    let effects = harness.refuse(&sent, Refusal::NotPrimary { configuration: None });
    assert!(asks_for_view(&effects) && sends(effects).is_empty());
    assert_eq!(dials(&harness.learn_failover()), vec![S2], "the view wakes it");
}

#[test]
fn busy_is_retried_after_a_backoff() {
    let mut harness = Harness::connected();
    let sent = harness.send(put());
    assert!(sends(harness.refuse(&sent, Refusal::Busy)).is_empty());
    let before = harness.now;
    assert_eq!(harness.tick_until_sent().origin(), sent.origin());
    assert!(harness.now.since(before) >= Span::from_millis(5));
}

#[test]
fn a_replaced_primary_s_calls_go_to_the_new_one_at_once_and_either_may_answer() {
    let mut harness = Harness::connected();
    let first = harness.send(put());
    assert_eq!(dials(&harness.learn_failover()), vec![S2]);
    let retry = only(harness.link_up(S2, 2));
    assert_eq!(retry.origin(), first.origin());
    let effects = harness.answer(&first, stored(1, 6));
    assert_eq!(outcomes(&effects), vec![SessionCallOutcome::Done(stored(1, 6))]);
    assert!(harness.answer(&retry, stored(1, 6)).is_empty());
}

#[test]
fn a_role_that_comes_back_does_not_send_twice_on_one_link() {
    let mut harness = Harness::connected();
    harness.send(put());
    harness.learn_failover();
    let back = harness.input(SessionInput::ViewLearned(Rc::new(view(3, S1, &[S1, S2]))));
    assert!(sends(back).is_empty(), "the attempt on link 1 is still unanswered");
    assert!(harness.link_up(S2, 2).is_empty());
}

#[test]
fn a_slow_reply_triggers_a_view_request_but_no_resend() {
    let mut harness = Harness::connected();
    harness.send(put());
    let before = harness.now;
    let effects = harness.tick_until(|it| *it == SessionEffect::FetchView);
    assert_eq!(harness.now.since(before), Span::from_millis(100));
    assert!(sends(effects).is_empty());
}

#[test]
fn a_superseded_incarnation_is_not_dialled() {
    let mut harness = Harness::new();
    let reborn = Member { incarnation: Incarnation(9), ..S1 };
    harness.submit(get());
    let effects = harness.input(SessionInput::ViewLearned(Rc::new(view(1, S1, &[reborn, S2]))));
    assert!(dials(&effects).is_empty());
    assert_eq!(harness.session.waiting(CallId(1)), Some(Waiting::Primary));
}

#[test]
fn calls_to_a_lost_key_set_are_refused() {
    let mut harness = Harness::new();
    harness.submit(put());
    let mut lost = view(1, S1, &[S1, S2]);
    lost.sets[0].state = SetState::Lost;
    lost.dead = vec![S1, S2];
    let effects = harness.input(SessionInput::ViewLearned(Rc::new(lost)));
    assert_not_done(&effects, NotDoneReason::Refused(Refusal::Lost));
}

#[test]
fn a_scan_of_no_key_set_is_refused() {
    let mut harness = Harness::new();
    let (set, prefix) = (KeySet(5), Bytes::new());
    harness.submit(Command::Scan {
        set,
        prefix,
        after: None,
        items_max: 1,
        bytes_max: 1,
        keys_only: false,
        may_skip: false,
    });
    let effects = harness.input(SessionInput::ViewLearned(Rc::new(view(1, S1, &[S1, S2]))));
    assert_not_done(&effects, NotDoneReason::Refused(Refusal::UnknownSet));
}

#[test]
fn a_link_that_was_replaced_still_loses_its_attempts() {
    let mut harness = Harness::connected();
    let first = harness.send(put());
    harness.link_up(S1, 2);
    let retry = only(sends(harness.input(SessionInput::LinkDown { link: LinkId(1) })));
    assert_eq!((retry.link, retry.origin()), (LinkId(2), first.origin()));
}

#[test]
fn equal_inputs_give_equal_sessions() {
    let (mut left, mut right) = (Harness::connected(), Harness::connected());
    for harness in [&mut left, &mut right] {
        let sent = harness.send(put());
        harness.refuse(&sent, Refusal::Busy);
    }
    assert!(left.session == right.session);
}

/// A host whose application has cancelled all calls.
#[derive(Default)]
struct Abandoned(Vec<SessionEffect>);

impl SessionHost for Abandoned {
    fn connect(&mut self, peer: Member, worker: WorkerId, address: SocketAddr) {
        self.0.connect(peer, worker, address);
    }

    fn send(&mut self, link: LinkId, attempt: AttemptId, request: &Request) {
        self.0.send(link, attempt, request);
    }

    fn fetch_view(&mut self) {
        self.0.fetch_view();
    }

    fn complete(&mut self, call: CallId, operation: &Command, outcome: SessionCallOutcome) {
        self.0.complete(call, operation, outcome);
    }

    fn is_wanted(&self, _: CallId) -> bool {
        false
    }
}

#[test]
fn a_cancelled_call_is_not_retried() {
    let mut harness = Harness::connected();
    let sent = harness.send(put());
    harness.refuse(&sent, Refusal::Busy);
    let due = harness.session.deadline().expect("a retry is scheduled");
    let mut host = Abandoned::default();
    harness.session.feed(due, SessionInput::Tick, &mut host);
    assert!(matches!(only(outcomes(&host.0)), SessionCallOutcome::NotDone(_)));
    assert!(sends(host.0).is_empty());
}

#[test]
fn under_overload_a_call_waits_longer_before_it_wants_a_view() {
    // The call has 5 s, and keeps three quarters of them for another server.
    for (expected, waited) in [(0, 100), (800, 800), (4_000, 1_250)] {
        let mut harness = Harness::connected();
        harness.session.set_overload_timeouts(OverloadTimeouts {
            link: Span::ZERO,
            answer: Span::from_millis(expected),
        });
        harness.send(get());
        let before = harness.now;
        harness.tick_until(|it| *it == SessionEffect::FetchView);
        let span = harness.now.since(before);
        assert!(span.0.abs_diff(Span::from_millis(waited).0) <= Span::from_millis(2).0, "{span:?}");
    }
}
