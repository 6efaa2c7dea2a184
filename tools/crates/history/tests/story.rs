//! A short notation for hand-made operations: `put("a").at(0, 10).op(1)`.

use tandem_history::{Answer, Ending, Expect, History, Operation, Reply, Text, What};
use tandem_protocol::types::{Epoch, LossEpoch, Op, Position, Revision};

/// An operation that is being built; by default on key "k", with an unknown outcome.
#[derive(Clone)]
pub struct Story {
    key: &'static str,
    what: What,
    reply: Reply,
    times: (u64, u64),
    revision: Option<u64>,
    position: Option<u64>,
    failed: bool,
    lifetime_ms: Option<u64>,
}

fn story(what: What, reply: Reply) -> Story {
    let (key, times, lifetime_ms) = ("k", (0, 0), None);
    Story { key, what, reply, times, revision: None, position: None, failed: false, lifetime_ms }
}

pub fn get(value: &str) -> Story {
    story(What::Get, Reply::Value(Some(Text::from(value))))
}

pub fn absent() -> Story {
    story(What::Get, Reply::Value(None))
}

pub fn put(value: &str) -> Story {
    story(What::Put { value: Text::from(value) }, Reply::Stored)
}

pub fn delete(existed: bool) -> Story {
    story(What::Delete, Reply::Existed(existed))
}

pub fn incr(by: i64, number: Option<i64>) -> Story {
    story(What::Incr { by }, Reply::Number(number))
}

/// A `cas` from a value or from absent, to a value or to absent.
pub fn cas(from: Option<&str>, to: Option<&str>, swapped: bool) -> Story {
    let expect = from.map_or(Expect::Absent, |value| Expect::Value(Text::from(value)));
    story(What::Cas { expect, value: to.map(Text::from) }, Reply::Swapped(swapped))
}

pub fn cas_revision(from: u64, to: &str, swapped: bool) -> Story {
    let expect = Expect::Revision(revision(from));
    story(What::Cas { expect, value: Some(Text::from(to)) }, Reply::Swapped(swapped))
}

fn revision(op: u64) -> Revision {
    Revision { loss_epoch: LossEpoch(0), op: Op(op) }
}

impl Story {
    /// Sets the times of sending and returning.
    pub fn at(mut self, invoke: u64, returned: u64) -> Story {
        self.times = (invoke, returned);
        self
    }

    /// The operation was done as a write at `op`.
    pub fn op(mut self, op: u64) -> Story {
        self.revision = Some(op);
        self.position = Some(op);
        self
    }

    /// The operation was answered at `position`, with the value of `revision`.
    pub fn saw(mut self, revision: u64, position: u64) -> Story {
        self.revision = Some(revision);
        self.position = Some(position);
        self
    }

    /// The operation was answered at `position`, with an absent key.
    pub fn saw_nothing(mut self, position: u64) -> Story {
        self.position = Some(position);
        self
    }

    pub fn fails(mut self) -> Story {
        self.failed = true;
        self
    }

    /// Sets the lifetime of the stored value.
    pub fn for_ms(mut self, lifetime_ms: u64) -> Story {
        self.lifetime_ms = Some(lifetime_ms);
        self
    }

    pub fn of(mut self, key: &'static str) -> Story {
        self.key = key;
        self
    }

    fn tell(&self, line: usize) -> Operation {
        let (invoke_ns, return_ns) = self.times;
        let position = |op| Position { loss_epoch: LossEpoch(0), epoch: Epoch(1), op: Op(op) };
        let ending = match (self.failed, self.position) {
            (true, _) => Ending::Fail { return_ns },
            (false, None) => Ending::Unknown,
            (false, Some(op)) => Ending::Ok {
                return_ns,
                answer: Answer {
                    reply: self.reply.clone(),
                    revision: self.revision.map(revision),
                    position: Some(position(op)),
                },
            },
        };
        Operation {
            line,
            process: line as u64,
            key: Text::from(self.key),
            what: self.what.clone(),
            lifetime_ms: self.lifetime_ms,
            invoke_ns,
            ending,
        }
    }
}

/// A history of these stories, each with a client of its own.
pub fn history(stories: &[Story]) -> History {
    let mut operations: Vec<Operation> =
        stories.iter().enumerate().map(|(index, it)| it.tell(index + 1)).collect();
    operations.sort_by_key(|it| it.invoke_ns);
    History { operations }
}
