//! Waiting for a lock, for `lock` and `elect`.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use tandem_client::engine::LockContender;
use tandem_client::{Error, Lock, NotDone, Session};
use tandem_os::clock;
use tandem_protocol::text;
use tandem_protocol::time::{Span, Time};
use tandem_server::{Exit, print_stderr};
use tokio::time::timeout;

use super::LockRequest;
use super::schedule::{LockDeadlines, release, sleep_until};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::signals::ShutdownSignals;

/// A shorter wait for another holder is not reported.
const QUIET_WAIT: Span = Span::from_millis(1_000);

/// After a signal, an attempt in flight has this long to finish, so that its lock can be released.
/// Leaving the queue has the same time.
const LAST_ANSWER: Duration = Duration::from_secs(1);

const TOO_SLOW: &str = "the cluster answered too slowly to hold the lock with this --ttl";

/// The result of an attempt to acquire the lock.
enum LockAttemptOutcome {
    Acquired(Box<Lock>),
    /// The key exists; false if it has no TTL.
    Taken {
        expires: bool,
    },
    /// The key changed during the attempt.
    Retry,
    /// The lock was acquired, but the replies arrived too late to use it.
    TooSlow,
}

/// Acquires the lock with most of its validity ahead. `--wait` limits only the time between
/// attempts: there is always a first attempt, and a last one when the time is over.
pub async fn acquire(
    context: &CommandContext,
    request: &LockRequest,
    value: &Bytes,
    signals: &mut ShutdownSignals,
) -> Result<Lock, CommandError> {
    let session = context.session();
    let waits = request.wait != Some(Duration::ZERO);
    let contender =
        LockContender::new(&session, request.name.clone(), value.clone(), request.ttl, waits);
    let report_at = Some(clock::now() + QUIET_WAIT);
    let mut waiter = LockWaiter { session, request, contender, report_at };
    let acquired = waiter.run(signals).await;
    // If this fails, the place in the queue expires after the TTL.
    let _ = timeout(LAST_ANSWER, waiter.contender.leave()).await;
    acquired
}

/// The state of a contender between its attempts.
struct LockWaiter<'a> {
    session: Session,
    request: &'a LockRequest,
    contender: LockContender,
    /// None once the wait has been reported.
    report_at: Option<Time>,
}

impl LockWaiter<'_> {
    async fn run(&mut self, signals: &mut ShutdownSignals) -> Result<Lock, CommandError> {
        let interrupted = || CommandError { exit: Exit::Unavailable, message: String::new() };
        let request = self.request;
        let give_up = request.wait.map_or(Time(u64::MAX), |wait| clock::now() + Span::from(wait));
        let mut is_waiting = false;
        let mut is_retry = false;
        loop {
            let outcome = {
                let mut attempt = pin!(self.attempt());
                tokio::select! {
                    biased;
                    _ = signals.next() => {
                        let outcome = timeout(LAST_ANSWER, attempt).await;
                        if let Ok(Ok(LockAttemptOutcome::Acquired(lock))) = outcome {
                            release(*lock).await;
                        }
                        return Err(interrupted());
                    }
                    outcome = &mut attempt => outcome,
                }
            };
            let is_over = clock::now() >= give_up;
            let was_retry = std::mem::take(&mut is_retry);
            let expires = match outcome {
                Ok(LockAttemptOutcome::Acquired(lock)) => return Ok(*lock),
                Ok(LockAttemptOutcome::Taken { expires }) => expires,
                Ok(LockAttemptOutcome::Retry) if !was_retry => {
                    is_retry = true;
                    continue;
                }
                // The lock keeps changing hands.
                Ok(LockAttemptOutcome::Retry) => true,
                Ok(LockAttemptOutcome::TooSlow) if is_over => {
                    return Err(CommandError::unavailable(TOO_SLOW.to_owned()));
                }
                Ok(LockAttemptOutcome::TooSlow) => {
                    print_stderr(format_args!("tandem: {TOO_SLOW}; retrying"));
                    continue;
                }
                // A contender that is already waiting outlasts an outage.
                Err(error) if is_timeout(&error) && is_waiting && !is_over => continue,
                Err(error) => return Err(error.into()),
            };
            if is_over {
                return Err(still_taken(request, expires));
            }
            is_waiting = true;
            tokio::select! {
                biased;
                _ = signals.next() => return Err(interrupted()),
                () = sleep_until(give_up) => {}
                waited = self.wait(expires) => waited?,
            }
        }
    }

    async fn attempt(&mut self) -> Result<LockAttemptOutcome, Error> {
        let is_unknown = match self.contender.attempt().await {
            Ok(Some(mut lock)) => {
                // A slow reply has used up part of the validity.
                let is_late = clock::now() >= LockDeadlines::of(&lock).renew;
                if is_late && !renew_late(&mut lock).await?
                    || clock::now() >= LockDeadlines::of(&lock).terminate
                {
                    // Nothing runs under the lock, so a failure needs no message.
                    let _ = timeout(LAST_ANSWER, lock.release()).await;
                    return Ok(LockAttemptOutcome::TooSlow);
                }
                return Ok(LockAttemptOutcome::Acquired(Box::new(lock)));
            }
            Ok(None) => false,
            // The key may be this process's own, which the next attempt finds out.
            Err(Error::Unknown { .. }) => true,
            Err(error) => return Err(error),
        };
        let stat = self.session.stat(self.request.name.clone()).await?;
        Ok(match stat.length {
            None if is_unknown => LockAttemptOutcome::TooSlow,
            None => LockAttemptOutcome::Retry,
            Some(_) => LockAttemptOutcome::Taken { expires: stat.expires_in.is_some() },
        })
    }

    /// Returns when the next attempt is due.
    async fn wait(&mut self, expires: bool) -> Result<(), Error> {
        let mut due = pin!(self.contender.wait());
        if let Some(report_at) = self.report_at {
            if expires {
                tokio::select! {
                    biased;
                    () = sleep_until(report_at) => {}
                    result = &mut due => return result,
                }
            }
            print_stderr(format_args!("tandem: waiting: {}", obstacle(self.request, expires)));
            self.report_at = None;
        }
        due.await
    }
}

/// Renews a lock that is not in use yet; false if the lock is lost, or may be.
async fn renew_late(lock: &mut Lock) -> Result<bool, Error> {
    match lock.renew().await {
        Err(Error::Unknown { .. }) => Ok(false),
        renewed => renewed,
    }
}

/// Why the lock cannot be acquired. The key's value may be a secret, and is not shown.
fn obstacle(request: &LockRequest, expires: bool) -> String {
    let name = text::in_quotes(&request.name);
    if expires {
        format!("{name} is taken (`tandem get` shows its holder)")
    } else {
        format!(
            "{name} is taken by a key without a TTL, which never expires and may be ordinary \
             data; use another name, or delete the key"
        )
    }
}

fn still_taken(request: &LockRequest, expires: bool) -> CommandError {
    CommandError {
        exit: Exit::NotFound,
        message: format!("not acquired within --wait: {}", obstacle(request, expires)),
    }
}

pub fn is_timeout(error: &Error) -> bool {
    matches!(error, Error::NotDone { why: NotDone::Deadline { .. }, .. })
}
