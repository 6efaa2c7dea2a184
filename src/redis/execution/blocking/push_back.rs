//! Puts back the elements of a blocking pop whose reply could not be sent (rule 55).

use std::time::Duration;

use bytes::Bytes;
use tandem_client::Only;
use tandem_os::clock;
use tandem_protocol::database::Database;
use tandem_protocol::message::{Condition, Requirement};
use tandem_protocol::text;
use tandem_protocol::time::Span;

use super::ATTEMPT_TIMEOUT;
use crate::commands::CommandCall;
use crate::commands::blocking::PushCommand;
use crate::commands::errors::error_reply;
use crate::execution::alone::run_batch;
use crate::execution::runner::CommandRunner;
use crate::resp::failure::Failure;
use crate::resp::reply::RespReply;

/// The pause after a push that was refused, as by a quota.
const PUSH_INTERVAL: Duration = Duration::from_secs(1);

/// Reverts a pop.
pub struct PushBack {
    pub command: PushCommand,
    pub database: Database,
    /// The key's TTL before the pop. The key gets it again if the push creates the key.
    pub ttl_ms: Option<i64>,
}

impl PushBack {
    /// Retries each part of the push until it is applied, or cannot be retried safely.
    pub async fn run(&self, runner: &CommandRunner, client: u64, is_draining: impl Fn() -> bool) {
        let runner = runner.with_session(runner.session.with_timeout(ATTEMPT_TIMEOUT));
        for part in self.command.parts() {
            let deadline = clock::now() + Span::from(ATTEMPT_TIMEOUT);
            while let RespReply::Error(failure) = self.attempt(&runner, part.clone()).await {
                if !should_retry(&failure, is_draining()) || clock::now() >= deadline {
                    tracing::error!(
                        client,
                        key = %text::escaped(&part[1]),
                        "cannot put back what a blocking command popped for a disconnected Redis \
                         client: {failure}"
                    );
                    break;
                }
                tokio::time::sleep(PUSH_INTERVAL).await;
            }
        }
    }

    async fn attempt(&self, runner: &CommandRunner, push: Vec<Bytes>) -> RespReply {
        let parse = |args| runner.cluster.parse(&CommandCall::internal(args, self.database));
        let name = push[1].clone();
        let push = parse(push);
        let key = self.database.key(&name);
        // Like a move between lists, this only stores what a pop has taken, so a full server may
        // use its reserve (rule 16).
        let draining = Condition { key: key.clone(), requires: Requirement::Draining };
        // Popping the last element has deleted the key with its TTL. A key that exists keeps its
        // own.
        if let Some(ttl_ms) = self.ttl_ms {
            let absent = Condition::new(key, Only::Absent);
            let expire = parse(vec!["pexpire".into(), name, ttl_ms.to_string().into()]);
            match runner.write_if(vec![absent, draining.clone()], &[push.clone(), expire]).await {
                Ok(true) => return RespReply::OK,
                Ok(false) => {}
                Err(error) => return error_reply(&error),
            }
        }
        match run_batch(runner, push.clone()).await.unwrap_or_else(|error| error) {
            refusal @ RespReply::Error(Failure::OutOfSpace(_)) => {
                match runner.write_if(vec![draining], &[push]).await {
                    Ok(true) => RespReply::OK,
                    Ok(false) => refusal,
                    Err(error) => error_reply(&error),
                }
            }
            reply => reply,
        }
    }
}

/// A push with an unknown outcome is not retried, because that could duplicate its elements.
fn should_retry(failure: &Failure, is_draining: bool) -> bool {
    match failure {
        Failure::NoEffect(_) => true,
        Failure::OutOfSpace(_) | Failure::DataLost(_) => !is_draining,
        Failure::Unknown(_) | Failure::Denied(_) | Failure::Discarded | Failure::Other(_) => false,
    }
}

#[cfg(test)]
mod tests {
    //! Goal: only a push that had no effect is retried, and no lasting refusal delays a drain.
    //! Method: one failure of each kind.

    use super::*;

    #[test]
    fn only_transient_failures_without_effect_are_retried() {
        for (failure, expected) in [
            (Failure::NoEffect(String::new()), [true, true]),
            (Failure::OutOfSpace(String::new()), [true, false]),
            (Failure::DataLost(String::new()), [true, false]),
            (Failure::Unknown(String::new()), [false, false]),
            (Failure::Denied(String::new()), [false, false]),
            (Failure::Other("TRYAGAIN".to_owned()), [false, false]),
        ] {
            let retries = [false, true].map(|is_draining| should_retry(&failure, is_draining));
            assert_eq!(retries, expected, "{failure:?}");
        }
    }
}
