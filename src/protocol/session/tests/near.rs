//! Goal: a read that any copy may answer goes to a copy, names what the session has seen, and goes
//! to the primary if that copy refuses, is away or does not answer.
//! Method: as in the parent module; the session's turn is that of the secondary, S2.

use super::*;
use crate::message::Consistency;

/// A session that has seen op 5, and has links 1 and 2 to both servers.
fn connected() -> Bench {
    let mut settings = SessionSettings::new(SessionId(7), 43);
    settings.outstanding_max = 4;
    let mut bench = Bench { session: SessionMachine::new(settings), ..Bench::new() };
    bench.input(SessionInput::ViewLearned(Rc::new(view(1, S1, &[S1, S2]))));
    bench.submit(get());
    let sent = bench.link_up(S1, 1);
    bench.answer(&sent[0], absent(1, 5));
    assert_eq!(dials(&read(&mut bench)), vec![S2]);
    let sent = bench.link_up(S2, 2);
    bench.answer(&sent[0], absent(1, 5));
    bench
}

fn read(bench: &mut Bench) -> Vec<SessionEffect> {
    bench.calls += 1;
    let (call, deadline) = (CallId(bench.calls), bench.now + Span::from_millis(5_000));
    let consistency = Consistency::follower(Span::from_millis(100));
    let request = Request { consistency, ..Request::new(get()) };
    bench.input(SessionInput::Submit { call, request, deadline })
}

fn follower(seen: u64) -> Consistency {
    Consistency::Follower { staleness_max: Span::from_millis(100), seen: revision(seen) }
}

fn is_plain(sent: &Sent) -> bool {
    sent.link == LinkId(1) && sent.request == Request::new(get())
}

#[test]
fn a_copy_is_asked_with_what_the_session_has_seen() {
    let mut bench = connected();
    let sent = only(sends(read(&mut bench)));
    assert_eq!((sent.link, sent.request.consistency), (LinkId(2), follower(5)));
    let ended = bench.answer(&sent, absent(1, 9));
    assert_eq!(outcomes(&ended), [Outcome::Done(absent(1, 9))]);
    let next = only(sends(read(&mut bench)));
    assert_eq!(next.request.consistency, follower(9), "a session never goes back");
}

#[test]
fn the_primary_is_asked_if_the_copy_refuses() {
    for refusal in [Refusal::NotPrimary { configuration: None }, Refusal::Unsupported] {
        let mut bench = connected();
        let sent = only(sends(read(&mut bench)));
        assert!(is_plain(&only(sends(bench.refuse(&sent, refusal)))));
    }
}

#[test]
fn the_primary_is_asked_if_the_copy_is_away_or_silent() {
    let mut bench = connected();
    read(&mut bench);
    let effects = bench.input(SessionInput::LinkDown { link: LinkId(2) });
    assert!(is_plain(&only(sends(effects))));
    let mut bench = connected();
    read(&mut bench);
    let before = bench.now;
    assert!(is_plain(&bench.tick_until_sent()));
    assert!(bench.now.since(before) <= Span::from_millis(100));
}
