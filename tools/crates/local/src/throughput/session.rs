//! The `Pipeline` for Tandem, on top of the client library's pipelining.

use std::task::{Context, Poll, ready};

use anyhow::{Result, bail};
use tandem_client::{self as client, Answer, Ended, Operation, Session};

use super::{OpTicket, Pipeline, Request};

/// A session's pipeline, and the tickets of the operations in flight.
struct TandemPipeline {
    pipeline: client::Pipeline,
    value_bytes: usize,
    /// Indexed by the operations' tags, which are reused.
    tickets: Vec<OpTicket>,
    free: Vec<u64>,
    ended: Vec<Ended>,
}

/// Drives `session`, whose reads expect values of `value_bytes`.
pub fn pipeline(session: Session, value_bytes: usize) -> impl Pipeline {
    let pipeline = session.pipeline();
    TandemPipeline {
        pipeline,
        value_bytes,
        tickets: Vec::new(),
        free: Vec::new(),
        ended: Vec::new(),
    }
}

impl Pipeline for TandemPipeline {
    fn submit(&mut self, request: Request, ticket: OpTicket) {
        let operation = match request {
            Request::Get { key } => Operation::Get { key },
            Request::Put { key, value } => Operation::Put { key, value },
        };
        let tag = match self.free.pop() {
            Some(tag) => {
                self.tickets[tag as usize] = ticket;
                tag
            }
            None => {
                self.tickets.push(ticket);
                self.tickets.len() as u64 - 1
            }
        };
        self.pipeline.submit(operation, tag);
    }

    fn poll(&mut self, context: &mut Context<'_>, done: &mut Vec<OpTicket>) -> Poll<Result<()>> {
        if self.pipeline.in_flight() == 0 {
            return Poll::Pending;
        }
        ready!(self.pipeline.poll_done(context, &mut self.ended));
        for (tag, result) in self.ended.drain(..) {
            if let Err(error) = check_response(result, self.value_bytes) {
                return Poll::Ready(Err(error));
            }
            done.push(self.tickets[tag as usize]);
            self.free.push(tag);
        }
        Poll::Ready(Ok(()))
    }
}

fn check_response(outcome: client::Result<Answer>, value_bytes: usize) -> Result<()> {
    match outcome? {
        Answer::Written { .. } => Ok(()),
        Answer::Found { value, .. } if value.len() == value_bytes => Ok(()),
        other => bail!("unexpected reply from Tandem: {other:?}"),
    }
}
