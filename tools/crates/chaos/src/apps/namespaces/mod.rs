//! Namespaces that are created, restored and deleted next to others that serve (rules 83 to 85).
//!
//! ```text
//!   lifecycle: create, back up, rotate, restore, delete --revoked passwords--> passwords
//!   neighbours: an ordinary and a sharded `tenant`, and `messages`
//! ```
//!
//! The clients use the sidecars of `redis`. All namespaces have the same names of keys and
//! channels, and each value names its writer. The application owns no key of the shared keyspace,
//! so the audit rejects any of its keys that a watch, a scan or a restore finds there.

mod admin;
mod contents;
mod lifecycle;
mod login;
mod messages;
mod passwords;
mod tenant;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Result, bail};
use serde::Serialize;

use super::AppContext;
use crate::Arguments;
use crate::threads::{self, Thread, lock};
use admin::{Administrator, NamespaceSpec};
use passwords::RevokedPasswords;
use tenant::Tenant;

const NEIGHBOURS: [NamespaceSpec; 2] = [
    NamespaceSpec { name: "orders", is_sharded: false },
    NamespaceSpec { name: "carts", is_sharded: true },
];

/// The pause between the rounds of a client, and before it repeats a request.
const PERIOD: Duration = Duration::from_millis(400);

/// The running clients. Each records its failure at once, and then stops.
#[derive(Default)]
pub struct NamespacesApp {
    report: Arc<Mutex<NamespacesReport>>,
    clients: Vec<Thread<()>>,
}

/// The names of the fields are those of the JSON summary.
#[derive(Clone, Copy, Default, Serialize)]
pub struct NamespacesReport {
    created: u64,
    rotated: u64,
    restored: u64,
    deleted: u64,
    failed_commands: u64,
    transactions: u64,
    messages: u64,
    refused_logins: u64,
}

/// What the clients share.
#[derive(Clone)]
struct NamespacesContext {
    app: AppContext,
    report: Arc<Mutex<NamespacesReport>>,
    revoked: Arc<RevokedPasswords>,
}

impl NamespacesApp {
    /// Starts nothing if older processes refuse namespaces, or if acknowledged changes may be lost
    /// with the metaserver's state.
    ///
    /// # Errors
    /// A thread cannot start.
    pub fn start(app: &AppContext, arguments: &Arguments) -> Result<NamespacesApp> {
        if arguments.from.is_some() || arguments.lose_state {
            return Ok(NamespacesApp::default());
        }
        let context =
            NamespacesContext { app: app.clone(), report: Arc::default(), revoked: Arc::default() };
        let mut clients = vec![
            context.spawn("lifecycle", lifecycle::run)?,
            context.spawn("passwords", passwords::run)?,
            context.spawn("messages", messages::run)?,
        ];
        for spec in NEIGHBOURS {
            clients.push(context.spawn(spec.name, move |context| serve(context, spec))?);
        }
        Ok(NamespacesApp { report: context.report, clients })
    }

    /// Waits for the clients. The sidecars must still run.
    ///
    /// # Errors
    /// A thread panicked.
    pub fn finish(self) -> Result<NamespacesReport> {
        self.clients.into_iter().try_for_each(threads::join)?;
        Ok(*lock(&self.report))
    }
}

/// A neighbour keeps its connections, and outlasts the last restore and the last deletion.
fn serve(context: &NamespacesContext, spec: NamespaceSpec) -> Result<()> {
    let password = Administrator::new(context, spec).create()?;
    let mut tenant = Tenant::new(context, spec.name, spec.name.to_owned(), password);
    loop {
        let is_last = context.is_ending();
        tenant.write()?;
        tenant.check("after a write")?;
        if is_last {
            return Ok(());
        }
        context.app.pace(PERIOD);
    }
}

impl NamespacesContext {
    fn spawn(
        &self,
        name: &'static str,
        client: impl FnOnce(&NamespacesContext) -> Result<()> + Send + 'static,
    ) -> Result<Thread<()>> {
        let context = self.clone();
        threads::spawn(name, move || {
            if let Err(error) = client(&context) {
                context.app.failure_log.record(format!("namespaces, {name}: {error:#}"));
            }
            Ok(())
        })
    }

    /// Whether the faults and the lifecycle have ended.
    fn is_ending(&self) -> bool {
        self.app.healed().is_some() && self.revoked.is_complete()
    }

    /// Repeats `attempt` until it has a result. Only a fault excuses an attempt without one.
    fn insist<T>(&self, what: &str, mut attempt: impl FnMut() -> Result<Option<T>>) -> Result<T> {
        loop {
            let is_last = self.app.is_past_deadline();
            match attempt()? {
                Some(result) => return Ok(result),
                None if is_last => bail!("no progress after the last fault: {what}"),
                None => self.app.pace(PERIOD),
            }
        }
    }
}

impl NamespacesReport {
    pub fn line(&self) -> String {
        let NamespacesReport { created, rotated, restored, deleted, .. } = self;
        format!(
            "namespaces: {created} created, {rotated} rotated, {restored} restored, {deleted} \
             deleted, {} commands failed; {} transactions, {} messages, {} logins refused",
            self.failed_commands, self.transactions, self.messages, self.refused_logins
        )
    }
}
