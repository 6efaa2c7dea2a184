//! Waiting for a lock, for `lock` and `elect`.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use tandem_client::{Error, Lock, Measure, NotDone, Session, Watch, WatchFrom, vacancy};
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
    let interrupted = || CommandError { exit: Exit::Unavailable, message: String::new() };
    let session = context.session();
    let started = clock::now();
    let give_up = request.wait.map_or(Time(u64::MAX), |wait| started + Span::from(wait));
    let mut waiter = LockWaiter { request, watch: None, report_at: Some(started + QUIET_WAIT) };
    loop {
        let mut attempt = pin!(attempt(&session, request, value));
        let outcome = tokio::select! {
            biased;
            _ = signals.next() => {
                let outcome = timeout(LAST_ANSWER, attempt).await;
                if let Ok(Ok(LockAttemptOutcome::Acquired(lock))) = outcome {
                    release(*lock).await;
                }
                return Err(interrupted());
            }
            outcome = &mut attempt => outcome,
        };
        let is_over = clock::now() >= give_up;
        let expires = match outcome {
            Ok(LockAttemptOutcome::Acquired(lock)) => return Ok(*lock),
            Ok(LockAttemptOutcome::Taken { expires }) if is_over => {
                return Err(still_taken(request, expires));
            }
            Ok(LockAttemptOutcome::Taken { expires }) => expires,
            Ok(LockAttemptOutcome::Retry) => continue,
            Ok(LockAttemptOutcome::TooSlow) if is_over => {
                return Err(CommandError { exit: Exit::Unavailable, message: TOO_SLOW.to_owned() });
            }
            Ok(LockAttemptOutcome::TooSlow) => {
                print_stderr(format_args!("tandem: {TOO_SLOW}; retrying"));
                continue;
            }
            // A contender that is already waiting outlasts an outage.
            Err(error) if is_timeout(&error) && waiter.watch.is_some() && !is_over => continue,
            Err(error) => return Err(error.into()),
        };
        tokio::select! {
            biased;
            _ = signals.next() => return Err(interrupted()),
            () = sleep_until(give_up) => {}
            waited = waiter.wait(&session, expires) => waited?,
        }
    }
}

async fn attempt(
    session: &Session,
    request: &LockRequest,
    value: &Bytes,
) -> Result<LockAttemptOutcome, Error> {
    let LockRequest { name, ttl, .. } = request;
    let is_unknown = match session.try_lock(name.clone(), value.clone(), *ttl).await {
        Ok(Some(mut lock)) => {
            // A slow reply has used up part of the validity.
            if clock::now() >= LockDeadlines::of(&lock).renew && !renew_late(&mut lock).await? {
                return Ok(LockAttemptOutcome::TooSlow);
            }
            if clock::now() >= LockDeadlines::of(&lock).terminate {
                release(lock).await;
                return Ok(LockAttemptOutcome::TooSlow);
            }
            return Ok(LockAttemptOutcome::Acquired(Box::new(lock)));
        }
        Ok(None) => false,
        // The key may be this process's own. It expires like that of any dead holder.
        Err(Error::Unknown { .. }) => true,
        Err(error) => return Err(error),
    };
    Ok(match session.measure(name.clone()).await? {
        Measure { length: None, .. } if is_unknown => LockAttemptOutcome::TooSlow,
        Measure { length: None, .. } => LockAttemptOutcome::Retry,
        Measure { expires_in, .. } => LockAttemptOutcome::Taken { expires: expires_in.is_some() },
    })
}

/// Renews a lock that is not in use yet; false if the lock is lost, or may be.
async fn renew_late(lock: &mut Lock) -> Result<bool, Error> {
    match lock.renew().await {
        Err(Error::Unknown { .. }) => Ok(false),
        renewed => renewed,
    }
}

/// The state of a contender between its attempts.
struct LockWaiter<'a> {
    request: &'a LockRequest,
    /// Started after the first attempt, so that a free lock needs no watch.
    watch: Option<Watch>,
    /// None once the wait has been reported.
    report_at: Option<Time>,
}

impl LockWaiter<'_> {
    /// Returns when another attempt may succeed.
    async fn wait(&mut self, session: &Session, expires: bool) -> Result<(), Error> {
        let name = &self.request.name;
        let Some(watch) = &mut self.watch else {
            // The key may be deleted before the watch starts, so another attempt follows.
            let watch = self.watch.insert(session.watch_key(name.clone(), WatchFrom::Now));
            return watch.ready().await;
        };
        if let Some(report_at) = self.report_at {
            if expires {
                tokio::select! {
                    biased;
                    () = sleep_until(report_at) => {}
                    result = vacancy(watch) => return result,
                }
            }
            print_stderr(format_args!("tandem: waiting: {}", obstacle(self.request, expires)));
            self.report_at = None;
        }
        vacancy(watch).await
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
