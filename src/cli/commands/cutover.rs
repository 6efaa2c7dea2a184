//! `tandem cutover`: ends an `import --follow`, so that applications can switch to Tandem.

use std::time::Duration;

use serde_json::json;
use tandem_backup::remote::RedisServer;
use tandem_migration::cutover::{self, CutoverOutcome, CutoverTimes};
use tandem_server::Exit;

use crate::command::{
    CliCommand, ClientTask, CommandSyntax, LocalTask, TaskProfile, ValidatedTask,
};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat};
use crate::parser::globals::GlobalOptions;
use crate::parser::redis::SourceTlsArgs;
use crate::parser::values::duration;
use crate::terminal::Terminal;

/// End the migration from a Redis server.
///
/// Waits for up to --timeout until `import --follow` has almost caught up, pauses the writes of
/// the Redis server until the lag is zero, and makes it refuse all later writes. The applications
/// can then switch to Tandem. After a failure, the Redis server accepts writes as before.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// URL of the Redis server, as for `tandem import`.
    url: String,
    /// Give up if writes have been paused for this long, from 100ms to 10m.
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = pause)]
    max_pause: Duration,
    /// Keep writes paused for this long after the cutover, instead of refusing them at once, while
    /// you point a proxy or a DNS name at Tandem [default: refuse them at once]
    #[arg(long, value_name = "TIME", value_parser = pause)]
    hold: Option<Duration>,
    /// Let the Redis server accept writes again. It does not get the writes that Tandem has had.
    #[arg(long, conflicts_with_all = ["max_pause", "hold"])]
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
struct CutoverTask {
    server: RedisServer,
    times: CutoverTimes,
}

#[derive(Debug)]
struct UndoCutoverTask(RedisServer);

impl CliCommand for Args {
    // The URL may have a password.
    const SYNTAX: CommandSyntax = CommandSyntax { takes_values: true, ..CommandSyntax::DEFAULT };

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let server = self.tls.required_server(&self.url)?;
        let times = CutoverTimes { pause_max: self.max_pause, hold: self.hold.unwrap_or_default() };
        Ok(match self.undo {
            true => ValidatedTask::local(UndoCutoverTask(server)),
            false => ValidatedTask::client(CutoverTask { server, times }),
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
        let (paused_ms, text) = match cutover::run(&context.for_backup(), &self.server, self.times)?
        {
            CutoverOutcome::Completed { paused } => {
                let ms = paused.as_millis() as u64;
                (ms, format!("cut over after a pause of {ms} ms"))
            }
            CutoverOutcome::AlreadyCompleted => (0, "already cut over".to_owned()),
        };
        let text = format!("{text}: the source refuses writes, and the applications can switch");
        context.print(|| json!({ "state": "cut over", "paused_ms": paused_ms }), &text)?;
        Ok(Exit::Success)
    }
}

impl LocalTask for UndoCutoverTask {
    fn run(&self, globals: &GlobalOptions) -> Result<Exit, CommandError> {
        let timeout = globals.timeout.unwrap_or(tandem_client::TIMEOUT);
        let is_reopened = cutover::undo(&self.0, timeout, &Terminal)?;
        match globals.format {
            OutputFormat::Json => output::json(&json!({ "reopened": is_reopened }))?,
            OutputFormat::Table if is_reopened => output::line("the source accepts writes again")?,
            OutputFormat::Table => output::line("the source has not been cut over")?,
        }
        Ok(Exit::Success)
    }
}
