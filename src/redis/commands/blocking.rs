//! What a blocking command waits for, and what it attempts when a key has changed (rule 55).
//!
//! The parser of a blocking command returns its non-blocking form, which `MULTI` and scripts run.
//! Anywhere else, the connection follows the plan that the command's row names.

use std::time::Duration;

use bytes::Bytes;
use tandem_protocol::collections::ValueKind;
use tandem_protocol::database::Database;
use tandem_protocol::message::{Step, StepResult};

use crate::resp::number::{float, integer};
use crate::resp::reply::RespReply;

/// A longer timeout never ends.
const TIMEOUT_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);

/// Redis refuses a timeout if the Unix time of its end overflows. This leaves room for any date.
const TIMEOUT_MS_LIMIT: i64 = i64::MAX - (1 << 42);

/// A push changes more pages than the pop did, so it is split into parts of at most this size.
const PART_ELEMENTS_MAX: usize = 256;
const PART_BYTES_MAX: usize = 256 << 10;

pub struct BlockingPlan {
    /// The keys to wait for, in the order of their priority.
    pub keys: Vec<Bytes>,
    /// `None` waits forever.
    pub timeout: Option<Duration>,
    pub mode: BlockingMode,
}

/// An attempt is a command that runs without blocking. Any reply but a null ends the wait.
pub enum BlockingMode {
    /// Clients take turns in FIFO order.
    Pop(BlockingPop),
    /// Every change wakes all clients.
    Read(Box<dyn BlockingRead>),
}

/// A command that removes elements from the first key that has any.
pub struct BlockingPop {
    pub kind: ValueKind,
    /// The most elements that it removes.
    pub count: u64,
    /// The attempt on a key consists of these arguments, the key, and `after_key`.
    pub before_key: Vec<Bytes>,
    pub after_key: Vec<Bytes>,
    /// The key to which the elements move, if any.
    pub destination: Option<Bytes>,
    /// Converts the reply of the attempt on a key to the client's reply. It keeps errors.
    pub reply: fn(&Bytes, RespReply) -> RespReply,
    /// Given a key and the reply of its attempt, returns the command that puts the elements back.
    pub undo: fn(&Bytes, &RespReply) -> Option<PushCommand>,
}

/// A command that adds elements to a key.
#[derive(Debug, PartialEq)]
pub struct PushCommand {
    /// The name of the command, the key, and any options.
    pub prefix: Vec<Bytes>,
    /// The arguments for each element.
    pub elements: Vec<Vec<Bytes>>,
}

impl PushCommand {
    /// Commands that each fit in a batch, and together have the effect of this one.
    pub fn parts(&self) -> Vec<Vec<Bytes>> {
        let mut rest = &self.elements[..];
        let mut parts = Vec::new();
        while !rest.is_empty() {
            let mut bytes = 0;
            let fitting = rest.iter().take(PART_ELEMENTS_MAX).take_while(|element| {
                bytes += element.iter().map(Bytes::len).sum::<usize>();
                bytes <= PART_BYTES_MAX
            });
            let part;
            (part, rest) = rest.split_at(fitting.count().max(1));
            parts.push(self.prefix.iter().chain(part.iter().flatten()).cloned().collect());
        }
        parts
    }
}

/// A command that reads from all of its keys. `probes` and `attempt` are called at the start, and
/// again whenever a key has changed or an attempt has failed.
pub trait BlockingRead {
    /// The read-only steps to run before the next attempt.
    fn probes(&self) -> Vec<Step>;

    /// Given the results of `probes`, returns the attempt, or `None` to keep waiting.
    fn attempt(&mut self, probed: Vec<StepResult>) -> Option<Vec<Bytes>>;

    /// An attempt has found nothing, so the command starts to wait.
    fn on_wait(&mut self);
}

impl BlockingPlan {
    /// The key to which the command moves an element.
    #[must_use]
    pub fn destination(&self) -> Option<&Bytes> {
        match &self.mode {
            BlockingMode::Pop(pop) => pop.destination.as_ref(),
            BlockingMode::Read(_) => None,
        }
    }

    /// Replaces the names in `keys` and `destination` by stored keys. Attempts keep using names.
    pub fn bind(&mut self, database: Database) {
        let destination = match &mut self.mode {
            BlockingMode::Pop(pop) => pop.destination.as_mut(),
            BlockingMode::Read(_) => None,
        };
        self.keys.iter_mut().chain(destination).for_each(|key| *key = database.key(key));
    }
}

impl BlockingPop {
    #[must_use]
    pub fn attempt(&self, key: &Bytes) -> Vec<Bytes> {
        self.before_key.iter().chain([key]).chain(&self.after_key).cloned().collect()
    }
}

/// Parses a timeout in seconds, which may have a fraction. Zero is `None`.
///
/// # Errors
/// The timeout is invalid.
pub fn seconds(arg: &[u8]) -> Result<Option<Duration>, RespReply> {
    let hexadecimal = || {
        let digits = std::str::from_utf8(arg).ok()?.strip_prefix("0x")?;
        u128::from_str_radix(digits, 16).ok().map(|it| it as f64)
    };
    let seconds = float(arg).or_else(hexadecimal);
    let seconds =
        seconds.ok_or_else(|| RespReply::error("ERR timeout is not a float or out of range"))?;
    // The conversion saturates.
    timeout((seconds * 1_000.0).ceil() as i64)
}

/// Parses a timeout in whole milliseconds. Zero is `None`.
///
/// # Errors
/// The timeout is invalid.
pub fn milliseconds(arg: &[u8]) -> Result<Option<Duration>, RespReply> {
    let invalid = || RespReply::error("ERR timeout is not an integer or out of range");
    timeout(integer(arg).ok_or_else(invalid)?)
}

fn timeout(ms: i64) -> Result<Option<Duration>, RespReply> {
    match ms {
        ..0 => Err(RespReply::error("ERR timeout is negative")),
        0 => Ok(None),
        TIMEOUT_MS_LIMIT.. => Err(RespReply::error("ERR timeout is out of range")),
        _ => Ok(Some(Duration::from_millis(ms.unsigned_abs())).filter(|it| *it <= TIMEOUT_MAX)),
    }
}

#[cfg(test)]
mod tests {
    //! Goal: timeouts are parsed as in Redis, a large push is split between its elements, and
    //! popped elements go back in their order and with their exact scores.
    //! Method: examples at the boundaries; many small members, and a few large elements; the plans
    //! of commands, with replies by hand.

    use super::*;
    use crate::commands::errors::wrong_type;

    fn words(line: &'static str) -> Vec<Bytes> {
        line.split(' ').map(Bytes::from).collect()
    }

    #[test]
    fn a_pop_is_undone_at_the_same_end_and_with_the_same_scores() {
        let elements = RespReply::Array(vec![RespReply::bulk("1"), RespReply::bulk("2")]);
        let pair = |member, score| (RespReply::bulk(member), RespReply::Double(score));
        let one = RespReply::Array(vec![RespReply::bulk("m"), RespReply::Double(0.1 + 0.2)]);
        let two = RespReply::Pairs(vec![pair("m", f64::INFINITY), pair("n", -1e300)]);
        for (line, popped, undo) in [
            ("BLPOP a b 0", RespReply::bulk("1"), Some("lpush b 1")),
            ("BLMPOP 0 2 a b RIGHT COUNT 2", elements, Some("rpush b 2 1")),
            ("BRPOP a b 0", RespReply::Null, None),
            ("BRPOP a b 0", wrong_type(), None),
            ("bzpopmin a b 0", one, Some("zadd b nx 0.30000000000000004 m")),
            ("bzmpop 0 2 a b max count 2", two, Some("zadd b nx inf m -1e+300 n")),
            ("bzmpop 0 2 a b max", RespReply::Pairs(Vec::new()), None),
            ("bzpopmax a b 0", RespReply::Array(Vec::new()), None),
            ("bzpopmax a b 0", wrong_type(), None),
        ] {
            let args = words(line);
            let plan = crate::commands::find(&args[0]).and_then(|spec| spec.blocking_plan(&args));
            let BlockingPlan { keys, mode, .. } = plan.expect("it is valid");
            let BlockingMode::Pop(pop) = mode else { panic!("{line} pops") };
            let parts = (pop.undo)(&keys[1], &popped).map(|push| push.parts().concat());
            assert_eq!(parts, undo.map(words), "{line}");
        }
    }

    #[test]
    fn a_large_push_is_split() {
        let members = (0..600).map(|number| vec!["1".into(), Bytes::from(number.to_string())]);
        let values = (0..3).map(|byte| vec![Bytes::from(vec![byte; PART_BYTES_MAX + 1])]);
        for elements in [members.collect(), values.collect()] {
            let push = PushCommand { prefix: vec!["push".into(), "key".into()], elements };
            let parts = push.parts();
            let rests = parts.iter().filter_map(|part| part.strip_prefix(&push.prefix[..]));
            assert_eq!((parts.len(), Vec::from_iter(rests).concat()), (3, push.elements.concat()));
        }
    }

    #[test]
    fn timeouts_are_rounded_up_and_bounded() {
        assert_eq!(seconds(b"0.0001"), Ok(Some(Duration::from_millis(1))));
        assert_eq!(seconds(b"1.5"), milliseconds(b"1500"));
        assert_eq!((seconds(b"0"), seconds(b"1e12")), (Ok(None), Ok(None)));
        for (text, error) in [
            ("-1", "ERR timeout is negative"),
            ("inf", "ERR timeout is out of range"),
            ("0x7FFFFFFFFFFFFF", "ERR timeout is out of range"),
            ("nan", "ERR timeout is not a float or out of range"),
        ] {
            assert_eq!(seconds(text.as_bytes()), Err(RespReply::error(error)));
        }
    }
}
