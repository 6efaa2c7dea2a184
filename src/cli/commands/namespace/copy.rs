//! `tandem namespace copy`: copies keys within the cluster into a namespace.

use tandem_backup::BackupContext;
use tandem_backup::import::{self, CopySource};
use tandem_backup::namespaces::SHARED_NAME;
use tandem_server::Exit;

use super::options;
use crate::command::{ClientTask, TaskProfile, TaskWorkload};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::namespaces;

/// Copy a keyspace or one of its databases into a namespace.
///
/// Stop the application first, because the copy is not a snapshot. The source is not changed.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Namespace to copy into.
    #[arg(value_parser = options::name)]
    name: String,
    /// Namespace to copy from; `default` is the shared keyspace.
    #[arg(long, value_name = "NAME", default_value = SHARED_NAME)]
    from: String,
    /// Copy only this database [default: all databases, and the functions]
    #[arg(long, value_name = "N", value_parser = options::database)]
    database: Option<u8>,
    /// Database that gets the keys of --database [default: the same number]
    #[arg(long, value_name = "N", value_parser = options::database, requires = "database")]
    to_database: Option<u8>,
    /// Overwrite existing keys. Without this option, the target must be empty.
    #[arg(long)]
    over: bool,
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile { workload: TaskWorkload::Bulk, ..TaskProfile::ADMIN }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let CommandContext { client, credentials, timeout, .. } = context;
        let find = |name| namespaces::keyspace(client, credentials, name, *timeout);
        let ((source, source_databases), (keyspace, databases)) =
            (find(&self.from)?, find(&self.name)?);
        if let Some(number) = self.database.filter(|number| *number >= source_databases) {
            return Err(CommandError::usage(format!("{} has no database {number}", self.from)));
        }
        let from = self.database.and_then(|number| source.numbered(number));
        let to = self.to_database.or(self.database).and_then(|number| keyspace.numbered(number));
        if source == keyspace && from == to {
            return Err(CommandError::usage("--from names the target itself".to_owned()));
        }
        let target = BackupContext { keyspace, databases, ..context.for_backup() };
        target.require_databases(to.map_or(source_databases, |to| to.index() + 1))?;
        if !self.over && target.count_keys(to)? > 0 {
            let message =
                "the target already has keys; add --over to overwrite those that are copied";
            return Err(CommandError::refused(message.to_owned()));
        }
        let source = match from.zip(to) {
            Some((from, to)) => CopySource::Database { from, to },
            None => CopySource::Keyspace(source),
        };
        crate::commands::import::report(context, import::copy(&target, source))
    }
}
