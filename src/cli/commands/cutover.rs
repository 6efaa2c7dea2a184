//! `tandem cutover`: ends an `import --follow`, so that applications can switch to Tandem.

use std::time::Duration;

use serde_json::json;
use tandem_backup::remote::RedisServer;
use tandem_migration::cutover::{self, CutoverOptions, CutoverOutcome};
use tandem_server::Exit;
use tandem_server::process::inherited;

use crate::command::{CliCommand, ClientTask, CommandSyntax, TaskProfile, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::namespaces;
use crate::parser::globals::GlobalOptions;
use crate::parser::redis::SourceTlsArgs;
use crate::parser::values::duration;
use crate::terminal::signal_error;

/// End the migration from a Redis server.
///
/// Waits for up to --timeout (30s) until `import --follow` has almost caught up, pauses the writes
/// of the Redis server until the lag is zero, and makes it refuse all later writes. The
/// applications can then switch to Tandem. After a failure, the Redis server accepts writes as
/// before. Refuses if Tandem is known to lack keys, commands or functions of the Redis server.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// URL of the Redis server, as for `tandem import`.
    url: String,
    /// Give up if writes have been paused for this long, from 100ms to 10m.
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = pause)]
    max_pause: Duration,
    /// Leave writes paused while you point a proxy or a DNS name at Tandem. Then run the command
    /// again without this option.
    #[arg(long)]
    hold: bool,
    /// Cut over although the import has skipped data, or Tandem lacks function libraries.
    #[arg(long)]
    accept_differences: bool,
    /// Let the Redis server accept writes again. It does not get the writes that Tandem has had.
    #[arg(long, conflicts_with_all = ["max_pause", "hold", "accept_differences"])]
    undo: bool,
    #[command(flatten)]
    tls: SourceTlsArgs,
}

const EXAMPLES: &str = "\
With a Redis server:
  tandem cutover redis://localhost:6380
  tandem cutover redis+sentinel://a,b,c/mymaster --max-pause 5s
  tandem cutover redis://localhost:6380 --undo";

#[derive(Debug)]
struct CutoverTask(RedisServer, CutoverOptions);

#[derive(Debug)]
struct UndoCutoverTask(RedisServer);

impl CliCommand for Args {
    // The URL may have a password.
    const SYNTAX: CommandSyntax =
        CommandSyntax { takes_values: true, is_in_repl: false, ..CommandSyntax::DEFAULT };

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let server = self.tls.required_server(&self.url)?;
        let options = CutoverOptions {
            pause_max: self.max_pause,
            holds: self.hold,
            accepts_differences: self.accept_differences,
        };
        Ok(match self.undo {
            true => ValidatedTask::client(UndoCutoverTask(server)),
            false => ValidatedTask::client(CutoverTask(server, options)),
        })
    }
}

fn pause(text: &str) -> Result<Duration, String> {
    let range = Duration::from_millis(100)..=Duration::from_secs(600);
    let time = Some(duration(text)?).filter(|time| range.contains(time));
    time.ok_or_else(|| "expected a time from 100ms to 10m".to_owned())
}

impl ClientTask for CutoverTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile { default_timeout: Some(Duration::from_secs(30)), ..TaskProfile::SUSTAINED }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        // The end of an SSH session must not leave the source between two steps.
        inherited::ignore_hangup().map_err(signal_error)?;
        let CutoverTask(server, options) = self;
        context.require_database_of(server)?;
        namespaces::require_space(context)?;
        let (paused_ms, text) = match cutover::run(&context.for_backup(), server, *options)? {
            CutoverOutcome::Completed { paused } => {
                let ms = paused.as_millis() as u64;
                (ms, format!("cut over after a pause of {ms} ms"))
            }
            CutoverOutcome::AlreadyCompleted => (0, "already cut over".to_owned()),
        };
        let writes = if options.holds { "keeps writes paused" } else { "refuses writes" };
        let text = format!("{text}: the source {writes}, and the applications can switch");
        context.succeed(|| json!({ "state": "cut over", "paused_ms": paused_ms }), &text)
    }
}

impl ClientTask for UndoCutoverTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile::SUSTAINED
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        context.require_database_of(&self.0)?;
        cutover::undo(&context.for_backup(), &self.0)?;
        context.succeed(|| json!({ "state": "reopened" }), "the source accepts writes again")
    }
}
