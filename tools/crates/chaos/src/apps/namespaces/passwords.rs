//! Keeps presenting the passwords that were retired, and those of deleted namespaces (rule 84).
//!
//! A server that is cut off from the metaserver still accepts such a password, and so does a
//! sidecar that is cut off from the servers. But neither may go back:
//!
//! - Once all servers have refused it with the same settings, none accepts it again, and it reads
//!   no key of a deleted namespace.
//! - A sidecar that has refused it since then never accepts it again.
//! - It never reads a later namespace with the same name.
//! - After the last fault, all servers and sidecars refuse it.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use redis_protocol::resp2::types::OwnedFrame;
use tandem_client::{Client, block_on};
use tandem_protocol::message::{NamespaceAnswer, NamespacePassword, NamespaceRequest};

use super::contents::VERSION_KEY;
use super::login::{LoginOutcome, strings, try_log_in};
use super::{NamespacesContext, PERIOD};
use crate::nodes::{Node, SIDECARS};
use crate::threads::lock;

const SERVER_TIMEOUT: Duration = Duration::from_millis(500);

const ROUNDS_PER_CLIENT: usize = 10;

/// The passwords that `run` has not taken yet.
#[derive(Default)]
pub struct RevokedPasswords {
    added: Mutex<Vec<RevokedPassword>>,
    is_complete: AtomicBool,
}

pub enum RevocationCause {
    Retired,
    /// With the last value of the namespace's `VERSION_KEY`.
    Deleted {
        version: Option<String>,
    },
}

struct RevokedPassword {
    name: &'static str,
    text: String,
    cause: RevocationCause,
    is_refused_by_servers: bool,
    /// The sidecars that have refused it after the servers.
    refused_by: BTreeSet<u8>,
}

/// A server's answer to a password.
#[derive(Clone, Copy, Eq, PartialEq)]
struct ServerVerdict {
    settings_version: u64,
    is_accepted: bool,
}

impl RevokedPasswords {
    pub fn add(&self, name: &'static str, text: &str, cause: RevocationCause) {
        lock(&self.added).push(RevokedPassword::new(name, text, cause));
    }

    /// No further password will be added.
    pub fn complete(&self) {
        self.is_complete.store(true, SeqCst);
    }

    pub fn is_complete(&self) -> bool {
        self.is_complete.load(SeqCst)
    }
}

/// Each round presents the oldest password that is not refused everywhere, and a random one.
pub fn run(context: &NamespacesContext) -> Result<()> {
    // A client without sessions keeps its view, which may omit a server that has returned.
    let connect = || context.app.cluster.connect(Node::Observer);
    let mut rng = context.app.rng("passwords");
    let mut all = Vec::new();
    while !context.is_ending() {
        let client = connect()?;
        for _ in (0..ROUNDS_PER_CLIENT).take_while(|_| !context.is_ending()) {
            all.append(&mut lock(&context.revoked.added));
            if let Some(pending) = all.iter_mut().find(|password| !password.is_refused()) {
                pending.present(context, &client)?;
            }
            if !all.is_empty() {
                let index = rng.below(all.len() as u64) as usize;
                all[index].present(context, &client)?;
            }
            context.app.pace(PERIOD);
        }
    }
    all.append(&mut lock(&context.revoked.added));
    for password in &mut all {
        let refusal = context.insist(&format!("the refusal of {}", password.describe()), || {
            password.present(context, &connect()?)?;
            Ok(password.is_refused().then_some(()))
        });
        refusal.with_context(|| {
            let RevokedPassword { is_refused_by_servers, refused_by, .. } = password;
            format!("refused by all servers: {is_refused_by_servers}; sidecars: {refused_by:?}")
        })?;
    }
    Ok(())
}

impl RevokedPassword {
    fn new(name: &'static str, text: &str, cause: RevocationCause) -> RevokedPassword {
        RevokedPassword {
            name,
            text: text.to_owned(),
            cause,
            is_refused_by_servers: false,
            refused_by: BTreeSet::new(),
        }
    }

    fn describe(&self) -> String {
        match self.cause {
            RevocationCause::Retired => format!("a retired password of {}", self.name),
            RevocationCause::Deleted { .. } => format!("the password of a deleted {}", self.name),
        }
    }

    fn is_refused(&self) -> bool {
        self.refused_by.len() == usize::from(SIDECARS)
    }

    fn present(&mut self, context: &NamespacesContext, client: &Client) -> Result<()> {
        let password = NamespacePassword::new(self.text.as_bytes()).context("a bad password")?;
        let request = NamespaceRequest::LogIn { password, version: 0 };
        let answers = block_on(client.ask_all_about_namespaces(request, SERVER_TIMEOUT));
        let verdicts = answers.unwrap_or_default().into_iter().filter_map(|answer| {
            let NamespaceAnswer::Login { version, found, .. } = answer else { return None };
            Some(ServerVerdict { settings_version: version, is_accepted: found.is_some() })
        });
        self.on_servers(&Vec::from_iter(verdicts), context.app.cluster.config.servers().len())?;
        for sidecar in 1..=SIDECARS {
            match try_log_in(context, sidecar, self.name, &self.text)? {
                LoginOutcome::Accepted(mut connection) => {
                    // The sidecar may close the connection at any time.
                    let replies = connection.pipeline(&[["GET", VERSION_KEY]]);
                    self.on_accepted(sidecar, replies.unwrap_or_default().first())?;
                }
                LoginOutcome::Refused => {
                    self.on_refused(sidecar);
                    lock(&context.report).refused_logins += 1;
                }
                LoginOutcome::Unanswered => {}
            }
        }
        Ok(())
    }

    /// A server also refuses a password that is newer than its settings. It cannot be one of those
    /// if all have the same version, because one of them has accepted it before.
    fn on_servers(&mut self, verdicts: &[ServerVerdict], servers: usize) -> Result<()> {
        let is_accepted = verdicts.iter().any(|verdict| verdict.is_accepted);
        let has_returned = is_accepted && self.is_refused_by_servers;
        ensure!(!has_returned, "a server accepts {} again", self.describe());
        let is_unanimous =
            verdicts.len() == servers && verdicts.iter().all(|it| *it == verdicts[0]);
        self.is_refused_by_servers |= is_unanimous && !is_accepted;
        Ok(())
    }

    fn on_refused(&mut self, sidecar: u8) {
        self.refused_by.extend(self.is_refused_by_servers.then_some(sidecar));
    }

    /// Takes the reply to a read of `VERSION_KEY`.
    fn on_accepted(&self, sidecar: u8, reply: Option<&OwnedFrame>) -> Result<()> {
        let subject = self.describe();
        ensure!(!self.refused_by.contains(&sidecar), "sidecar {sidecar} accepts {subject} again");
        if let RevocationCause::Deleted { version } = &self.cause
            && let Some(reply) = reply.filter(|reply| !matches!(reply, OwnedFrame::Error(_)))
        {
            let found = strings(reply).pop();
            let is_own = found.is_none() || found == *version;
            ensure!(is_own && !self.is_refused_by_servers, "{subject} reads {found:?}");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a password that returns is a failure, and one that a stale process accepts is not.
    //! Method: synthetic answers of two servers and a sidecar.

    use super::*;

    #[test]
    fn a_password_may_linger_but_not_return() -> Result<()> {
        let verdict =
            |settings_version, is_accepted| ServerVerdict { settings_version, is_accepted };
        let value = |text: &str| OwnedFrame::BulkString(text.into());
        let cause = RevocationCause::Deleted { version: Some("news-1.3".to_owned()) };
        let mut password = RevokedPassword::new("news", "", cause);
        password.on_servers(&[verdict(3, false)], 2)?;
        password.on_servers(&[verdict(3, false), verdict(1, false)], 2)?;
        password.on_refused(1);
        password.on_servers(&[verdict(3, false), verdict(2, true)], 2)?;
        password.on_accepted(1, Some(&value("news-1.3")))?;
        assert!(password.on_accepted(1, Some(&value("news-2.1"))).is_err());

        password.on_servers(&[verdict(3, false); 2], 2)?;
        assert!(password.on_servers(&[verdict(4, true)], 2).is_err());
        password.on_accepted(1, Some(&OwnedFrame::Error("NOPERM".to_owned())))?;
        assert!(password.on_accepted(1, Some(&value("news-1.3"))).is_err());
        password.on_refused(1);
        assert!(password.on_accepted(1, None).is_err());
        Ok(())
    }
}
