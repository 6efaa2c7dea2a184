//! `tandem export`: prints keys and values for `import`, from a cluster or from a server's disk.

mod offline;
mod redis;

use std::io;
use std::path::PathBuf;

use bytes::Bytes;
use tandem_backup::export::{self, CollectionFilter};
use tandem_protocol::types::ServerId;
use tandem_server::Exit;

use self::offline::OfflineExportTask;
use self::redis::RedisExportArgs;
use crate::command::{
    CliCommand, ClientTask, CommandSyntax, TaskProfile, TaskWorkload, ValidatedTask,
};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::parser::globals::{GlobalOptions, ProcessRole};
use crate::parser::options::KeyPrefixArgs;

const OFFLINE: &str = "Offline export options (with --role server)";

/// Print keys and values for `import`, or export them to Redis.
///
/// Keys and values are preserved byte for byte. Collections and TTLs need -o json.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    prefix: KeyPrefixArgs,
    /// Omit lists, hashes, sets, sorted sets and streams.
    #[arg(long)]
    strings_only: bool,
    /// Read this state directory of a stopped server. Can be repeated.
    #[arg(long, value_name = "DIR", help_heading = OFFLINE)]
    state: Vec<PathBuf>,
    /// Read the state directory that cluster.toml lists for server N.
    #[arg(long, value_name = "N", help_heading = OFFLINE)]
    id: Option<u16>,
    #[command(flatten)]
    redis: RedisExportArgs,
}

const EXAMPLES: &str = "\
Examples:
  tandem export > all.tsv
  tandem export user/ -o json > users.jsonl
  tandem export --rdb dump.rdb

Into a running Redis server:
  tandem export --to redis://localhost:6380

Offline export:
  As a last resort, keys can be read from the state directory of a stopped
  server, without a cluster. If the disk is failing, copy the directory first.
  Give all servers' directories, to get each key set's most recent replica.
  Export each namespace with --namespace, to import it into a new one.

  tandem --role server export --state /var/lib/tandem/server-1";

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax {
        has_prefix_switch: true,
        roles: &[ProcessRole::Client, ProcessRole::Server],
        ..CommandSyntax::KEY
    };

    fn validate(self, globals: &GlobalOptions) -> Result<ValidatedTask, String> {
        let prefix = self.prefix.validate()?;
        if let Some(task) = self.redis.validate(&prefix)? {
            if globals.role == ProcessRole::Server {
                return Err(
                    "--rdb and --to read a cluster or a backup, not a server's disk".to_owned()
                );
            }
            return Ok(task);
        }
        if globals.role == ProcessRole::Server {
            let mut states = self.state;
            if states.is_empty() {
                states.extend(globals.overrides.state.clone());
            }
            return Ok(ValidatedTask::process(OfflineExportTask {
                server: self.id.or(globals.id).map(ServerId),
                states,
                namespace: globals.namespace.clone(),
                prefix,
                strings_only: self.strings_only,
            }));
        }
        if !self.state.is_empty() || self.id.is_some() {
            return Err("--state and --id read the state directory of a stopped server; use \
                        `tandem --role server export`"
                .to_owned());
        }
        Ok(ValidatedTask::client(ExportTask { prefix, strings_only: self.strings_only }))
    }
}

#[derive(Debug)]
struct ExportTask {
    prefix: Bytes,
    strings_only: bool,
}

impl ClientTask for ExportTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile { workload: TaskWorkload::Bulk, ..TaskProfile::CLIENT }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let out = io::BufWriter::new(io::stdout().lock());
        let filter = CollectionFilter::new(context.format.of_lines(), self.strings_only);
        export::run(&context.for_backup(), self.prefix.clone(), filter, out)?;
        Ok(Exit::Success)
    }
}
