//! Goal: stream commands reply as in Redis, and a blocked read runs again only when it has work.
//! Method: transcripts on streams in memory. The expected replies are those of Valkey.

use std::collections::BTreeMap;

use bytes::BytesMut;
use tandem_protocol::collections::MemoryCollection;
use tandem_protocol::message::{Step, StepAction, StepResult};

use super::*;
use crate::commands::blocking::{BlockingMode, BlockingRead};
use crate::commands::procedure::{Interrupted, StepExecutor};
use crate::resp::reply::RespVersion;

#[derive(Default)]
struct MemoryStreams(BTreeMap<Bytes, MemoryCollection>);

impl StepExecutor for MemoryStreams {
    fn step(&mut self, step: Step) -> Result<StepResult, Interrupted> {
        let StepAction::Collection(operation) = step.action else { panic!("not an operation") };
        let operation = operation.decode().expect("the operation is valid");
        let reply = self.0.entry(step.key).or_default().execute(&operation);
        Ok(StepResult::Collection(reply.expect("the key is a stream").encode(), None))
    }
}

fn split(line: &str) -> Vec<Bytes> {
    line.split(' ').map(|it| it.to_owned().into()).collect()
}

impl MemoryStreams {
    fn steps(&mut self, steps: impl IntoIterator<Item = Step>) -> Vec<StepResult> {
        steps.into_iter().map(|it| self.step(it).expect("all data is in memory")).collect()
    }

    /// The reply in RESP2, on one line and without the lengths of strings.
    fn run(&mut self, args: &[Bytes]) -> String {
        let reply = match crate::commands::find(&args[0]).expect("a command").parse(args) {
            Ok(ParsedCommand::Atomic(it)) => it.run(self).expect("all data is in memory"),
            Ok(parsed) => parsed.clone().reply(&mut self.steps(parsed.steps()).into_iter()),
            Err(error) => error,
        };
        let mut out = BytesMut::new();
        reply.write(RespVersion::Resp2, &mut out);
        let text = String::from_utf8_lossy(&out);
        Vec::from_iter(text.lines().filter(|it| !it.starts_with('$') || *it == "$-1")).join(" ")
    }

    fn expect(&mut self, transcript: &[(&str, &str)]) {
        for (line, expected) in transcript {
            assert_eq!(self.run(&split(line)), *expected, "{line}");
        }
    }

    /// The reply of an attempt, or `None` if the read keeps waiting without one.
    fn wake(&mut self, read: &mut dyn BlockingRead) -> Option<String> {
        let probed = self.steps(read.probes());
        let attempt = read.attempt(probed);
        read.on_wait();
        attempt.map(|args| self.run(&args))
    }
}

fn blocked(line: &str) -> Box<dyn BlockingRead> {
    let BlockingMode::Read(read) = plan(&split(line)).expect("it blocks").mode else {
        panic!("not a read")
    };
    read
}

#[test]
fn replies_match_redis() {
    let no_group = "-NOGROUP No such key 't' or consumer group 'g'";
    MemoryStreams::default().expect(&[
        ("XADD s NOMKSTREAM 1 a b", "$-1"),
        ("XDEL s invalid", ":0"),
        ("XADD s 1-* a b", "1-0"),
        ("XADD s MAXLEN ~ 1 2-5 c d", "2-5"),
        ("XDEL s invalid", "-ERR Invalid stream ID specified as stream command argument"),
        ("XREVRANGE s + (1-0", "*1 *2 2-5 *2 c d"),
        ("XREAD STREAMS t s 0 +", "*1 *2 s *1 *2 2-5 *2 c d"),
        ("XGROUP CREATE s g 0", "+OK"),
        (
            "XREADGROUP GROUP g c STREAMS s t > >",
            &format!("{no_group} in XREADGROUP with GROUP option"),
        ),
        ("XCLAIM t g c invalid 1", no_group),
        ("XPENDING s g", "*4 :0 $-1 $-1 *-1"),
        ("XREADGROUP GROUP g c STREAMS s 0", "*1 *2 s *0"),
        ("XREADGROUP GROUP g c STREAMS s >", "*1 *2 s *2 *2 1-0 *2 a b *2 2-5 *2 c d"),
        ("XTRIM s MINID 2", ":1"),
        ("XREADGROUP GROUP g c COUNT 1 STREAMS s 0", "*1 *2 s *1 *2 1-0 *-1"),
        ("XAUTOCLAIM s g d 0 - JUSTID", "*3 0-0 *1 2-5 *1 1-0"),
        ("XPENDING s g", "*4 :1 2-5 2-5 *1 *2 d 1"),
        ("XACK s g 2-5 2-5", ":1"),
        ("XINFO CONSUMERS s h", "-NOGROUP No such consumer group 'h' for key name 's'"),
    ]);
}

#[test]
fn a_blocked_read_resolves_the_end_of_its_stream_once() {
    let (mut streams, mut read) =
        (MemoryStreams::default(), blocked("XREAD BLOCK 0 STREAMS s t $ $"));
    streams.expect(&[("XADD s 1 a b", "1-0")]);
    assert_eq!(streams.wake(&mut *read).as_deref(), Some("*-1"));
    assert_eq!(streams.wake(&mut *read), None);
    streams.expect(&[("XADD s 2 c d", "2-0")]);
    assert_eq!(streams.wake(&mut *read).as_deref(), Some("*1 *2 s *1 *2 2-0 *2 c d"));
}

#[test]
fn a_blocked_consumer_runs_again_only_for_an_entry_or_an_error() {
    let mut streams = MemoryStreams::default();
    let mut read = blocked("XREADGROUP GROUP g c BLOCK 0 STREAMS s >");
    streams.expect(&[("XGROUP CREATE s g $ MKSTREAM", "+OK")]);
    assert_eq!(streams.wake(&mut *read).as_deref(), Some("*-1"));
    streams.expect(&[("XGROUP CREATECONSUMER s g c", ":0")]);
    assert_eq!(streams.wake(&mut *read), None);
    streams.expect(&[("XADD s 1 a b", "1-0")]);
    assert_eq!(streams.wake(&mut *read).as_deref(), Some("*1 *2 s *1 *2 1-0 *2 a b"));
    streams.expect(&[("XGROUP DESTROY s g", ":1")]);
    assert!(streams.wake(&mut *read).is_some_and(|it| it.starts_with("-NOGROUP")));
}

#[test]
fn a_read_of_several_streams_reserves_each_reply() {
    struct LimitedStreams(MemoryStreams, usize);
    impl StepExecutor for LimitedStreams {
        fn step(&mut self, step: Step) -> Result<StepResult, Interrupted> {
            self.0.step(step)
        }

        fn reserve(&mut self, bytes: usize) -> Result<(), Interrupted> {
            self.1 = self.1.checked_sub(bytes).ok_or(Interrupted)?;
            Ok(())
        }
    }
    let mut streams = MemoryStreams::default();
    let add = format!("XADD s 1 f {}", "x".repeat(10_000));
    for line in [&add[..], "XGROUP CREATE s g 0", "XREADGROUP GROUP g c STREAMS s >"] {
        streams.run(&split(line));
    }
    let args = split("XREADGROUP GROUP g c STREAMS s s s 0 0 0");
    let parsed = crate::commands::find(&args[0]).expect("a command").parse(&args);
    let Ok(ParsedCommand::Atomic(read)) = parsed else { panic!("not a procedure") };
    let mut limited = LimitedStreams(streams, 50_000);
    assert!(read.run(&mut limited).is_ok());
    assert!(read.run(&mut limited).is_err());
}
