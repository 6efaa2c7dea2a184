//! `tandem status`: prints the status of the cluster, once or at an interval.
//!
//! With `--watch`, each frame replaces the previous frame on a terminal, and is one line in JSON.
//! If no active metaserver answers, the command prints what the other processes reveal. That does
//! not stop `--watch`.

use std::io::{self, IsTerminal};
use std::time::Duration;

use serde_json::{Value, json};
use tandem_client::block_on;
use tandem_os::clock;
use tandem_protocol::message::Overview;
use tandem_server::Exit;
use tandem_server::status::timestamp;
use tokio::time::{MissedTickBehavior, interval};

use crate::command::{ClientTask, TaskProfile, TaskWorkload};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat};
use crate::parser::options::HealthExitCodeArgs;
use crate::parser::values;
use crate::status::outage::{self, Outage};
use crate::{signals, status};

/// The shortest `--watch` interval. Each frame costs the metaserver a request.
const INTERVAL_MIN: Duration = Duration::from_millis(50);

/// The timeout of the request for one frame.
const FRAME_TIMEOUT: Duration = Duration::from_secs(2);

/// ANSI escape sequences: cursor to the top left, erase the rest of the line, erase the rest of the
/// screen.
const HOME: &str = "\x1b[H";

const CLEAR_LINE: &str = "\x1b[K";

const CLEAR_BELOW: &str = "\x1b[J";

/// Show the health of servers and key sets, and recent failovers.
///
/// If no active metaserver answers within --timeout, spend up to 1.5s more on asking each
/// metaserver and server, print which of them answer and what to do, and exit with 3. With only
/// endpoints, the servers are not asked.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// List every key set instead of a summary.
    #[arg(long)]
    sets: bool,
    /// Refresh at this interval until Ctrl-C. With -o json, print one object per line [default:
    /// 1s if TIME is omitted]
    #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = "1s")]
    #[arg(value_parser = watch_interval)]
    watch: Option<Duration>,
    #[command(flatten)]
    health: HealthExitCodeArgs,
}

const EXAMPLES: &str = "\
Examples:
  tandem status --sets
  tandem status -o json
  tandem status --watch 500ms     # runs until Ctrl-C";

fn watch_interval(text: &str) -> Result<Duration, String> {
    let every = values::duration(text)?;
    if every < INTERVAL_MIN {
        let shortest = humantime::format_duration(INTERVAL_MIN);
        return Err(format!("the interval must be at least {shortest}"));
    }
    Ok(every)
}

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        match self.watch {
            Some(_) => TaskProfile { workload: TaskWorkload::Sustained, ..TaskProfile::STATUS },
            None => TaskProfile::STATUS,
        }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        if let Some(every) = self.watch {
            let terminal = io::stdout().is_terminal();
            let screen =
                StatusWatchDisplay { format: context.format, sets: self.sets, every, terminal };
            signals::runtime()?.block_on(signals::until_interrupted(screen.refresh(context)))?;
            return Ok(Exit::Success);
        }
        let overview = match block_on(fetch(context, context.timeout)) {
            Ok(overview) => overview,
            Err(failure) => {
                // A closed pipe must not replace the exit code of the outage.
                let _ = failure.print_outage(context.format);
                if failure.has_standby() {
                    // The runner would add the standby's refusal, which the report has explained.
                    return Ok(failure.error.report());
                }
                return Err(failure.error);
            }
        };
        match context.format {
            OutputFormat::Json => output::json(&status::json(&overview))?,
            OutputFormat::Table => output::text(&status::table(&overview, self.sets))?,
        }
        Ok(status::exit(&overview, self.health.exit_code))
    }
}

/// Why there is no overview.
#[derive(Debug)]
struct StatusFailure {
    error: CommandError,
    outage: Option<Box<Outage>>,
}

impl StatusFailure {
    fn has_standby(&self) -> bool {
        self.outage.as_deref().is_some_and(Outage::has_standby)
    }

    /// The outage has a field of its own, so that no script takes its lists for those of a status.
    fn json(&self) -> Value {
        let outage = self.outage.as_deref().map(Outage::json);
        json!({ "ready": false, "error": self.error.message, "outage": outage })
    }

    fn print_outage(&self, format: OutputFormat) -> io::Result<()> {
        match (&self.outage, format) {
            (None, _) => Ok(()),
            (Some(_), OutputFormat::Json) => output::json(&self.json()),
            (Some(outage), OutputFormat::Table) => output::text(&outage.text()),
        }
    }
}

/// Fetches the overview, and probes the cluster if no metaserver answers.
async fn fetch(context: &CommandContext, timeout: Duration) -> Result<Overview, StatusFailure> {
    let error = match status::fetch(context, timeout).await {
        Ok(overview) => return Ok(overview),
        Err(error) => error,
    };
    let outage = outage::investigate(context, &error).await.map(Box::new);
    let mut failure = StatusFailure { error, outage };
    if failure.has_standby() {
        "no active metaserver answers this host".clone_into(&mut failure.error.message);
    }
    Err(failure)
}

/// The display of `--watch`.
#[derive(Clone, Copy, Debug)]
struct StatusWatchDisplay {
    format: OutputFormat,
    sets: bool,
    every: Duration,
    terminal: bool,
}

impl StatusWatchDisplay {
    /// Prints a frame at each interval, until the reader closes the pipe.
    async fn refresh(&self, context: &CommandContext) -> Result<(), CommandError> {
        let mut ticks = interval(self.every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let overview = match fetch(context, FRAME_TIMEOUT.min(context.timeout)).await {
                Err(StatusFailure { error, .. })
                    if !matches!(error.exit, Exit::Unavailable | Exit::Refused) =>
                {
                    return Err(error);
                }
                fetched => fetched,
            };
            let frame = self.frame(&overview, &timestamp(clock::wall_clock()));
            match output::flushed(frame.as_bytes()) {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
                written => written?,
            }
        }
    }

    /// Renders an overview, or the error that prevented fetching it.
    fn frame(&self, fetched: &Result<Overview, StatusFailure>, at: &str) -> String {
        match self.format {
            OutputFormat::Json => {
                let mut object = match fetched {
                    Ok(overview) => status::json(overview),
                    Err(failure) => failure.json(),
                };
                object["at"] = Value::from(at);
                format!("{object}\n")
            }
            OutputFormat::Table => {
                let every = humantime::format_duration(self.every);
                let body = match fetched {
                    Ok(overview) => status::table(overview, self.sets),
                    Err(StatusFailure { outage: Some(outage), .. }) => outage.text(),
                    Err(StatusFailure { error, .. }) => format!("{}\n", error.message),
                };
                let text = format!("{at}, every {every}; Ctrl-C to exit\n\n{body}\n");
                if !self.terminal {
                    return text;
                }
                let end = format!("{CLEAR_LINE}\n");
                format!("{HOME}{}{CLEAR_BELOW}", text.replace('\n', &end))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a frame replaces the previous frame on a terminal, and is one line in JSON.
    //! Method: frames of an empty status and of an error.

    use super::*;
    use crate::parser::testing::{client, error, task};

    fn failure(message: &str) -> StatusFailure {
        StatusFailure { error: CommandError::unavailable(message.to_owned()), outage: None }
    }

    fn frame(
        format: OutputFormat,
        terminal: bool,
        fetched: &Result<Overview, StatusFailure>,
    ) -> String {
        let every = Duration::from_millis(500);
        StatusWatchDisplay { format, sets: false, every, terminal }.frame(fetched, "12:00:00")
    }

    #[test]
    fn the_interval_has_a_default_and_a_minimum() {
        let status = |sets, watch| {
            client(Args { sets, watch, health: HealthExitCodeArgs { exit_code: false } })
        };
        assert_eq!(task("status"), status(false, None));
        assert_eq!(task("status --watch"), status(false, Some(Duration::from_secs(1))));
        let often = Some(Duration::from_millis(500));
        assert_eq!(task("status --watch 500ms --sets"), status(true, often));
        assert!(error("status --watch 1ms").contains("at least 50ms"));
    }

    #[test]
    fn a_json_frame_is_one_line() {
        let failed = Err(failure("it is\naway"));
        for (fetched, ready) in [(Ok(Overview::default()), false), (failed, false)] {
            let text = frame(OutputFormat::Json, true, &fetched);
            assert_eq!(text.matches('\n').count(), 1, "{text}");
            let object: Value = serde_json::from_str(&text).expect("JSON");
            assert_eq!(object["ready"], ready);
            assert_eq!(object["at"], "12:00:00");
            assert_eq!(object["error"].is_string(), fetched.is_err());
        }
    }

    #[test]
    fn a_terminal_frame_overwrites_the_previous_frame() {
        let failed = Err(failure("the metaserver does not answer"));
        let plain = frame(OutputFormat::Table, false, &failed);
        assert_eq!(
            plain,
            "12:00:00, every 500ms; Ctrl-C to exit\n\nthe metaserver does not answer\n\n"
        );
        let drawn = frame(OutputFormat::Table, true, &failed);
        assert!(drawn.starts_with("\x1b[H12:00:00") && drawn.ends_with("\x1b[J"), "{drawn:?}");
        assert!(!drawn.replace("\x1b[K\n", "").contains('\n'), "every line is cleared: {drawn:?}");
    }
}
