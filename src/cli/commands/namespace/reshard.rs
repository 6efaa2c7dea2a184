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
use tandem_config::ClusterLocation;
use tandem_protocol::keyspace::{Keyspace, NamespaceId, NamespacePrefix};
use tandem_protocol::settings::{Namespace, NamespaceChange, NamespaceOptions};
use tandem_protocol::space::SpaceThresholds;
use tandem_redis::follow::FollowCheckpoint;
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

    /// Start even if the uncompressed copy would take a server above 85% of its space.
    #[arg(long)]
    ignore_space: bool,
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
            self.finished_import(context, old)?;
            // A server that is down would keep the namespace offline until the timeout.
            namespaces::require_enforced(context)?;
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

    /// A full server would evict the caches of all namespaces, and then refuse their writes.
    fn require_space(
        &self,
        context: &CommandContext,
        copy: NamespacePrefix,
    ) -> Result<(), CommandError> {
        let overview = block_on(status::fetch(context, context.timeout))?;
        let view = block_on(context.client.view(context.timeout))
            .map_err(|error| CommandError::unavailable(error.to_string()))?;
        let own = overview.namespaces.iter().find(|namespace| namespace.name == self.name);
        let sets = Vec::from_iter(view.spread().key_sets_of(copy.as_bytes()));
        let bytes_per_set = own.map_or(0, |it| it.size.bytes) / sets.len().max(1) as u64;
        let thresholds = match &context.config.location {
            ClusterLocation::Listed(config) => config.thresholds(),
            ClusterLocation::Endpoints(_) => SpaceThresholds::default(),
        };
        for (server, space) in &overview.spaces {
            let configurations =
                sets.iter().filter_map(|set| view.set(*set)?.configuration.as_ref());
            let held = configurations.filter(|it| it.members().any(|it| it.server == *server));
            let needed = bytes_per_set * held.count() as u64;
            let limit = thresholds.eviction_bytes(space.capacity);
            // A copy of under a thousandth of the space changes nothing for other namespaces.
            if needed > limit.saturating_sub(space.used).max(space.capacity / 1_000) {
                return Err(CommandError::refused(format!(
                    "the copy needs {} MiB on server {}, which would then be nearly full; free \
                     space, add servers, or add --ignore-space",
                    needed.div_ceil(1 << 20),
                    server.0
                )));
            }
        }
        Ok(())
    }

    /// Fails if an import is unfinished, because its journal names the stored keys.
    fn finished_import(
        &self,
        context: &CommandContext,
        prefix: NamespacePrefix,
    ) -> Result<Option<FollowCheckpoint>, CommandError> {
        let found =
            block_on(FollowCheckpoint::read(&context.session(), Keyspace::Namespace(prefix)))
                .map_err(CommandError::unavailable)?;
        if found.as_ref().is_some_and(|it| !it.phase.has_ended()) {
            return Err(CommandError::refused(format!(
                "{} has an unfinished `import --follow`; run `tandem cutover` first. To \
                 abandon the import, stop it and delete the key tandem:import of database 15",
                self.name
            )));
        }
        Ok(found)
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
        if !self.ignore_space {
            self.require_space(context, new)?;
        }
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
        // The record of a cutover protects the keys from a later `import --replace`.
        if let Some(record) = self.finished_import(context, old)? {
            block_on(record.copy_to(&context.session(), target.keyspace))
                .map_err(CommandError::unavailable)?;
        }
        namespaces::apply(context, NamespaceChange::Replace { old, new })?;
        Ok(counts.done)
    }
}
