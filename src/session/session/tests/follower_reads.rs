//! Goal: a follower read goes to a replica with the session's newest seen revision, and falls back
//! to the primary if that replica refuses, is unreachable or does not reply.
//! Method: as in the parent module. The session's seed selects the secondary, S2.

use tandem_protocol::message::ReadConsistency;

use super::*;

/// A session that has seen op 5, and has links 1 and 2 to both servers.
fn connected() -> Harness {
    let mut settings = SessionSettings::new(SessionId(7), 43);
    settings.outstanding_max = 4;
    let mut harness = Harness { session: SessionMachine::new(settings), ..Harness::new() };
    harness.input(SessionInput::ViewLearned(Rc::new(view(1, S1, &[S1, S2]))));
    harness.submit(get());
    let sent = harness.link_up(S1, 1);
    harness.answer(&sent[0], absent(1, 5));
    assert_eq!(dials(&read(&mut harness)), vec![S2]);
    let sent = harness.link_up(S2, 2);
    harness.answer(&sent[0], absent(1, 5));
    harness
}

fn read(harness: &mut Harness) -> Vec<SessionEffect> {
    let consistency = ReadConsistency::follower(Span::from_millis(100));
    harness.submit_request(Request { consistency, ..Request::new(get()) })
}

fn follower(seen: u64) -> ReadConsistency {
    ReadConsistency::Follower { staleness_max: Span::from_millis(100), seen: revision(seen) }
}

fn is_plain(sent: &Sent) -> bool {
    sent.link == LinkId(1) && sent.request == Request::new(get())
}

#[test]
fn a_follower_read_carries_the_newest_seen_revision() {
    let mut harness = connected();
    let sent = only(sends(read(&mut harness)));
    assert_eq!((sent.link, sent.request.consistency), (LinkId(2), follower(5)));
    let ended = harness.answer(&sent, absent(1, 9));
    assert_eq!(outcomes(&ended), [SessionCallOutcome::Done(absent(1, 9))]);
    let next = only(sends(read(&mut harness)));
    assert_eq!(next.request.consistency, follower(9), "a session's reads are monotonic");
}

#[test]
fn a_refused_follower_read_goes_to_the_primary() {
    for refusal in [Refusal::NotPrimary { configuration: None }, Refusal::Unsupported] {
        let mut harness = connected();
        let sent = only(sends(read(&mut harness)));
        assert!(is_plain(&only(sends(harness.refuse(&sent, refusal)))));
    }
}

#[test]
fn an_unanswered_follower_read_goes_to_the_primary() {
    let mut harness = connected();
    read(&mut harness);
    let effects = harness.input(SessionInput::LinkDown { link: LinkId(2) });
    assert!(is_plain(&only(sends(effects))));
    let mut harness = connected();
    read(&mut harness);
    let before = harness.now;
    assert!(is_plain(&harness.tick_until_sent()));
    assert!(harness.now.since(before) <= Span::from_millis(100));
}
