//! `tandem verify`: compares the cluster with a Redis server.

use std::time::Duration;

use serde_json::json;
use tandem_backup::remote::RedisServer;
use tandem_migration::verify::{self, Verification};
use tandem_server::Exit;

use crate::command::{
    CliCommand, ClientTask, CommandSyntax, TaskProfile, TaskWorkload, ValidatedTask,
};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::counted;
use crate::parser::globals::GlobalOptions;
use crate::parser::redis::SourceTlsArgs;

/// Compare all keys with those of a Redis server.
///
/// Compares types, contents, TTLs, consumer groups and functions, also while `import --follow`
/// runs. Exits with 1 if any differs. The default of --timeout is 30s.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// URL of the Redis server, as for `tandem import`.
    url: String,
    #[command(flatten)]
    tls: SourceTlsArgs,
}

const EXAMPLES: &str = "\
With a Redis server:
  tandem verify redis://localhost:6380
  tandem verify redis://localhost:6380/2 -o json";

#[derive(Debug)]
struct VerifyRedisTask(RedisServer);

impl CliCommand for Args {
    // The URL may have a password.
    const SYNTAX: CommandSyntax = CommandSyntax { takes_values: true, ..CommandSyntax::DEFAULT };

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        Ok(ValidatedTask::client(VerifyRedisTask(self.tls.required_server(&self.url)?)))
    }
}

impl ClientTask for VerifyRedisTask {
    fn profile(&self) -> TaskProfile {
        let default_timeout = Some(Duration::from_secs(30));
        TaskProfile { workload: TaskWorkload::Bulk, default_timeout, ..TaskProfile::CLIENT }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        context.require_database_of(&self.0)?;
        let Verification { compared, different, changing, differences, changing_keys } =
            verify::run(&context.for_backup(), &self.0)?;
        let mut summary = format!("{} compared, {different} different", counted(compared, "key"));
        if changing > 0 {
            summary += &format!(", {changing} changing too often to compare");
        }
        let json = || {
            json!({
                "compared": compared, "different": different, "changing": changing,
                "differences": differences, "changing_keys": changing_keys,
            })
        };
        let unsettled =
            Vec::from_iter(changing_keys.iter().map(|key| format!("{key} keeps changing")));
        context.print(json, &[&differences[..], &unsettled, &[summary]].concat().join("\n"))?;
        Ok(if different == 0 { Exit::Success } else { Exit::NotFound })
    }
}
