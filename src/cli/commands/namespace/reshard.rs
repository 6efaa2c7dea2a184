//! `tandem namespace reshard`: moves a namespace between one key set and all of them (rule 84).
//!
//! ```text
//!   take it offline --> copy it to a new namespace --> replace it, in one change of the settings
//! ```
//!
//! Invariant: until the last step, the namespace keeps all of its keys.

use serde_json::json;
use tandem_backup::BackupContext;
use tandem_backup::import::{self, CopySource};
use tandem_client::block_on;
use tandem_protocol::keyspace::{Keyspace, NamespaceId, NamespacePrefix};
use tandem_protocol::settings::{Namespace, NamespaceChange, NamespaceOptions};
use tandem_server::Exit;

use super::options;
use super::password::{NewPassword, random};
use crate::command::{ClientTask, TaskProfile, TaskWorkload};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::counted;
use crate::{namespaces, status};

/// Spread a namespace over all key sets, or move it into one.
///
/// The namespace is offline while its keys are copied, and needs their space twice. It keeps its
/// name, passwords and options. After an interruption, run the command again: with the same value
/// to finish, or with the other one to give up.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the namespace.
    name: String,

    /// Whether the namespace is sharded afterwards.
    #[arg(long, value_name = "SWITCH", value_parser = options::switch(), required = true)]
    #[arg(action = clap::ArgAction::Set)]
    sharded: bool,

    /// Close the connections of its application. Without this option, there must be none.
    #[arg(long)]
    disconnect: bool,
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile { workload: TaskWorkload::Bulk, ..TaskProfile::ADMIN }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let name = &self.name;
        let (old, namespace) = namespaces::find(context, name)?;
        let mut keys = 0;
        if old.key_set().is_none() == self.sharded {
            self.give_up(context, old)?;
        } else {
            if !self.disconnect && !namespace.options.is_offline {
                self.require_idle(context)?;
            }
            keys = self.move_keys(context, old, namespace.options.databases).map_err(|error| {
                let state = match self.give_up(context, old) {
                    Ok(()) => "is online, and has all of its keys",
                    Err(_) => "has all of its keys, but may be offline; run the command again",
                };
                CommandError { message: format!("{}; {name} {state}", error.message), ..error }
            })?;
        }
        let layout = if self.sharded { "sharded" } else { "in one key set" };
        let document = || json!({ "name": name, "sharded": self.sharded, "keys": keys });
        context.succeed(document, &format!("{name} is {layout}"))
    }
}

fn delete_copy(context: &CommandContext, original: NamespacePrefix) -> Result<(), CommandError> {
    namespaces::apply(context, NamespaceChange::DeleteCopy { original }).map(drop)
}

impl Args {
    fn require_idle(&self, context: &CommandContext) -> Result<(), CommandError> {
        let overview = block_on(status::fetch(context, context.timeout))?;
        let name = &self.name;
        if overview.namespaces.iter().any(|it| it.name == *name && it.activity.connections > 0) {
            return Err(CommandError::refused(format!(
                "{name} has connections, and would be offline during the copy; stop its \
                 application, or add --disconnect"
            )));
        }
        Ok(())
    }

    fn set_offline(&self, context: &CommandContext, is_offline: bool) -> Result<(), CommandError> {
        namespaces::update(context, &self.name, |namespace| {
            namespace.options.is_offline = is_offline;
            Ok(())
        })
    }

    /// The copy is deleted first, so that another run cannot replace the namespace by it later.
    fn give_up(&self, context: &CommandContext, old: NamespacePrefix) -> Result<(), CommandError> {
        delete_copy(context, old)?;
        self.set_offline(context, false)
    }

    /// Returns the number of keys.
    fn move_keys(
        &self,
        context: &CommandContext,
        old: NamespacePrefix,
        databases: u8,
    ) -> Result<u64, CommandError> {
        delete_copy(context, old)?;
        let copy = Namespace {
            name: Namespace::copy_name(old),
            revision: 0,
            options: NamespaceOptions { databases, ..NamespaceOptions::default() },
            passwords: vec![NewPassword::generate()?.hash],
            declared_password: None,
        };
        let new = namespaces::create(context, NamespaceId(random()?), self.sharded, copy)?;
        self.set_offline(context, true)?;
        namespaces::require_enforced(context)?;
        let target =
            BackupContext { keyspace: Keyspace::Namespace(new), databases, ..context.for_backup() };
        let counts = import::copy(&target, CopySource::Keyspace(Keyspace::Namespace(old)));
        if let Some(cause) = counts.stopped {
            return Err(cause.into());
        }
        if let failed @ 1.. = counts.not_done + counts.unknown {
            let message = format!("cannot copy {}", counted(failed, "key"));
            return Err(CommandError::unavailable(message));
        }
        namespaces::apply(context, NamespaceChange::Replace { old, new })?;
        Ok(counts.done)
    }
}
