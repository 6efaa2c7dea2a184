//! A builder for operations in tests: `put("a").at(0, 10).op(1)`.

use tandem_history::{Answer, Completion, Expect, History, Operation, Reply, Request, Text};
use tandem_protocol::types::{Epoch, LossEpoch, Op, Position, Revision};

/// An operation that is being built; by default on key "k", with an unknown outcome.
#[derive(Clone)]
pub struct OperationBuilder {
    key: &'static str,
    request: Request,
    reply: Reply,
    times: (u64, u64),
    revision: Option<u64>,
    position: Option<u64>,
    failed: bool,
    lifetime_ms: Option<u64>,
}

fn new_operation(request: Request, reply: Reply) -> OperationBuilder {
    let (key, times, lifetime_ms) = ("k", (0, 0), None);
    OperationBuilder {
        key,
        request,
        reply,
        times,
        revision: None,
        position: None,
        failed: false,
        lifetime_ms,
    }
}

pub fn get(value: &str) -> OperationBuilder {
    new_operation(Request::Get, Reply::Value(Some(Text::from(value))))
}

pub fn absent() -> OperationBuilder {
    new_operation(Request::Get, Reply::Value(None))
}

pub fn put(value: &str) -> OperationBuilder {
    new_operation(Request::Put { value: Text::from(value) }, Reply::Stored)
}

pub fn delete(existed: bool) -> OperationBuilder {
    new_operation(Request::Delete, Reply::Existed(existed))
}

pub fn incr(by: i64, number: Option<i64>) -> OperationBuilder {
    new_operation(Request::Incr { by }, Reply::Number(number))
}

/// A `cas` from a value or from absent, to a value or to absent.
pub fn cas(from: Option<&str>, to: Option<&str>, swapped: bool) -> OperationBuilder {
    let expect = from.map_or(Expect::Absent, |value| Expect::Value(Text::from(value)));
    new_operation(Request::Cas { expect, value: to.map(Text::from) }, Reply::Swapped(swapped))
}

pub fn cas_revision(from: u64, to: &str, swapped: bool) -> OperationBuilder {
    let expect = Expect::Revision(revision(from));
    new_operation(Request::Cas { expect, value: Some(Text::from(to)) }, Reply::Swapped(swapped))
}

fn revision(op: u64) -> Revision {
    Revision { loss_epoch: LossEpoch(0), op: Op(op) }
}

impl OperationBuilder {
    /// Sets the invocation and return times.
    pub fn at(mut self, invoke: u64, returned: u64) -> OperationBuilder {
        self.times = (invoke, returned);
        self
    }

    /// The operation was applied as a write at `op`.
    pub fn op(mut self, op: u64) -> OperationBuilder {
        self.revision = Some(op);
        self.position = Some(op);
        self
    }

    /// The operation was answered at `position`, with the value of `revision`.
    pub fn saw(mut self, revision: u64, position: u64) -> OperationBuilder {
        self.revision = Some(revision);
        self.position = Some(position);
        self
    }

    /// The operation was answered at `position`, with an absent key.
    pub fn saw_nothing(mut self, position: u64) -> OperationBuilder {
        self.position = Some(position);
        self
    }

    pub fn fails(mut self) -> OperationBuilder {
        self.failed = true;
        self
    }

    /// Sets the TTL of the stored value.
    pub fn for_ms(mut self, lifetime_ms: u64) -> OperationBuilder {
        self.lifetime_ms = Some(lifetime_ms);
        self
    }

    pub fn of(mut self, key: &'static str) -> OperationBuilder {
        self.key = key;
        self
    }

    fn build(&self, line: usize) -> Operation {
        let (invoke_ns, return_ns) = self.times;
        let position = |op| Position { loss_epoch: LossEpoch(0), epoch: Epoch(1), op: Op(op) };
        let completion = match (self.failed, self.position) {
            (true, _) => Completion::Fail { return_ns },
            (false, None) => Completion::Unknown,
            (false, Some(op)) => Completion::Ok {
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
            request: self.request.clone(),
            lifetime_ms: self.lifetime_ms,
            invoke_ns,
            completion,
        }
    }
}

/// Builds a history in which each operation has its own client.
pub fn history(operations: &[OperationBuilder]) -> History {
    let mut operations: Vec<Operation> =
        operations.iter().enumerate().map(|(index, it)| it.build(index + 1)).collect();
    operations.sort_by_key(|it| it.invoke_ns);
    History { operations }
}
