//! Converts requests and answers for a `Transport` that uses the released types.

use tandem_protocol::message::{self, Reply};
use tandem_protocol::wire::compat;
use tandem_session::session::{AttemptId, SessionMachine};

use super::{Answer, Request};

/// Attempt numbers stay below the bit that old servers set in the ID of a reply.
pub(crate) const ATTEMPTS_MAX: u64 = compat::EARLY_BY_RULE;

/// Converts a request for a custom transport.
pub(crate) fn downgrade(request: &message::Request) -> Result<Request, message::Refusal> {
    compat::downgrade_request(request)
}

/// Converts an answer that arrived for `attempt`, and returns the attempt that it responds to.
pub(crate) fn upgrade(
    session: &mut SessionMachine,
    attempt: AttemptId,
    answer: Answer,
) -> (AttemptId, Reply) {
    let (attempt, ack_level) = compat::split_answer_id(attempt.0);
    let attempt = AttemptId(attempt);
    (attempt, compat::upgrade_answer(answer, session.command_of_attempt(attempt), ack_level))
}
