//! `tandem --role meta rebuild`: rebuilds the metaserver's lost state, and prints the outcome.

use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use tandem_config::ClusterConfig;
use tandem_metaserver::rebuild::{RebuildBlocker, RebuiltState, format_key_sets};
use tandem_protocol::types::{KeySet, Member, ServerId};
use tandem_server::meta::{self, REBUILD_WAIT};
use tandem_server::{Exit, print_stderr, process_config, startup};

use crate::command::{CliCommand, CommandSyntax, LocalTask, ValidatedTask};
use crate::failure::CommandError;
use crate::output::OutputFormat;
use crate::parser::globals::{GlobalOptions, ProcessRole};
use crate::parser::values;

/// Rebuild lost metaserver state from the servers (--role meta).
///
/// Stop the metaserver first; its state directory must be empty. The rebuild listens on the
/// metaserver's addresses, collects the state of every server in cluster.toml, and starts the
/// servers that have `spawn = true`. Other servers can keep running or be restarted.
///
/// The new state is written only if every member of each key set's latest configuration reports
/// with its data intact. Otherwise the rebuild lists the missing servers and writes nothing.
/// Start the metaserver afterwards.
///
/// Run each server on its most recent state directory: without the lost state, an outdated
/// directory cannot be detected.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
#[command(override_usage = "tandem --role meta rebuild [OPTIONS]")]
pub struct Args {
    /// How long to wait for all servers to report [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    wait: Option<Duration>,
    /// Proceed without these servers, whose data is permanently lost. Writes that only they
    /// held are lost [default: none]
    #[arg(long, value_name = "SERVER", value_parser = values::server, value_delimiter = ',')]
    without: Vec<ServerId>,
    /// State directory of the metaserver [default: from cluster.toml]
    #[arg(long, value_name = "DIR")]
    state: Option<PathBuf>,
}

const EXAMPLES: &str = "\
Rebuilding:
  tandem --role meta rebuild --wait 2m

Rebuilding after losing a server:
  Key sets that depend on the lost server are reported as lost. Start the
  metaserver after the rebuild, then recover them from another server:

  tandem --role meta rebuild --without 3
  tandem admin recover --all --from 1 --accept-loss

Exit codes:
  0  the state was rebuilt
  3  a server did not respond; nothing was written
  5  the rebuild was refused; nothing was written";

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax {
        roles: &[ProcessRole::Client, ProcessRole::Meta],
        is_in_repl: false,
        ..CommandSyntax::DEFAULT
    };

    fn validate(self, globals: &GlobalOptions) -> Result<ValidatedTask, String> {
        // The client role is accepted up to here, for the sake of this message.
        if globals.role != ProcessRole::Meta {
            return Err(
                "rebuild runs as the metaserver; use `tandem --role meta rebuild`".to_owned()
            );
        }
        Ok(ValidatedTask::process(self))
    }
}

impl LocalTask for Args {
    fn run(&self, globals: &GlobalOptions) -> Result<Exit, CommandError> {
        let mut overrides = globals.overrides.clone();
        overrides.state = self.state.clone().or(overrides.state);
        let wait = self.wait.unwrap_or(REBUILD_WAIT);
        // This explains to a client with only endpoints that the file is needed.
        globals.load_config()?;
        Ok(startup::run_stateful(&globals.config, |config| {
            let config = process_config::for_metaserver(config, None, &overrides)?;
            meta::rebuild(&config, wait, &self.without, |it| print(&config, globals.format, it))
        }))
    }
}

/// Prints the rebuilt state, or the gaps that prevented the rebuild.
fn print(
    config: &ClusterConfig,
    format: OutputFormat,
    outcome: &Result<RebuiltState, Vec<RebuildBlocker>>,
) -> anyhow::Result<Exit> {
    let mut out = io::stdout().lock();
    let exit = match outcome {
        Ok(_) => Exit::Success,
        Err(gaps) if gaps.iter().all(RebuildBlocker::is_transient) => Exit::Unavailable,
        Err(_) => Exit::Refused,
    };
    match (format, outcome) {
        (OutputFormat::Json, Ok(rebuilt)) => writeln!(out, "{}", rebuilt_json(rebuilt))?,
        (OutputFormat::Json, Err(gaps)) => writeln!(out, "{}", gaps_json(gaps))?,
        (OutputFormat::Table, Ok(rebuilt)) => write_rebuilt(&mut out, config, rebuilt)?,
        (OutputFormat::Table, Err(gaps)) => {
            for gap in gaps {
                print_stderr(format_args!("tandem: {gap}"));
            }
            print_stderr("tandem: nothing was written, and the servers are unaffected");
        }
    }
    Ok(exit)
}

fn write_rebuilt(
    out: &mut impl Write,
    config: &ClusterConfig,
    rebuilt: &RebuiltState,
) -> io::Result<()> {
    let servers: Vec<String> = rebuilt.servers.iter().map(Member::to_string).collect();
    writeln!(
        out,
        "rebuilt the metaserver's state: cluster {}, {} key sets with {} replicas each, servers {}",
        rebuilt.cluster,
        rebuilt.sets,
        rebuilt.copies,
        servers.join(", ")
    )?;
    if !rebuilt.below_floor.is_empty() {
        writeln!(
            out,
            "{} had too few replicas to accept writes: until re-replication completes, the data \
             exists only on the current members",
            format_key_sets(&rebuilt.below_floor)
        )?;
    }
    let lost_before: Vec<KeySet> =
        rebuilt.lost.iter().filter(|it| !rebuilt.given_up.contains(it)).copied().collect();
    if !lost_before.is_empty() {
        let sets = format_key_sets(&lost_before);
        writeln!(out, "{sets}: LOST before the rebuild, and still LOST")?;
    }
    if !rebuilt.given_up.is_empty() {
        writeln!(
            out,
            "{}: LOST, because a server with a replica is missing. Once the metaserver is running, \
             `tandem status` lists the servers with stale replicas, and `tandem admin recover \
             --all --from N --accept-loss` recovers from the replicas on server N",
            format_key_sets(&rebuilt.given_up)
        )?;
    }
    writeln!(
        out,
        "start the metaservers, with `systemctl start tandem-meta` or `tandem --role meta --config \
         {}`\nif the lost state is found later, never start a metaserver with it",
        config.path().display()
    )
}

fn numbers(sets: &[KeySet]) -> Vec<u16> {
    sets.iter().map(|it| it.0).collect()
}

fn rebuilt_json(rebuilt: &RebuiltState) -> Value {
    let member = |it: &Member| json!({ "server": it.server.0, "incarnation": it.incarnation.0 });
    json!({
        "rebuilt": true,
        "cluster": rebuilt.cluster.to_string(),
        "servers": rebuilt.servers.iter().map(member).collect::<Vec<_>>(),
        "key_sets": rebuilt.sets,
        "copies": rebuilt.copies,
        "below_write_floor": numbers(&rebuilt.below_floor),
        "lost": numbers(&rebuilt.lost),
        "given_up": numbers(&rebuilt.given_up),
    })
}

fn gaps_json(gaps: &[RebuildBlocker]) -> Value {
    let gap = |it: &RebuildBlocker| {
        json!({
            "reason": it.name(),
            "server": it.server().map(|it| it.0),
            "key_sets": numbers(it.sets()),
            "words": it.to_string(),
        })
    };
    json!({ "rebuilt": false, "missing": gaps.iter().map(gap).collect::<Vec<_>>() })
}

#[cfg(test)]
mod tests {
    //! Goal: a rebuild runs only in the metaserver role.
    //! Method: parse the command with each role.

    use tandem_server::process_config::ConfigOverrides;

    use super::*;
    use crate::parser::Invocation;
    use crate::parser::testing::{error, parse_line};

    #[test]
    fn a_rebuild_requires_the_metaserver_role() {
        let line = "--role meta rebuild --config c.toml --wait 5s --without 2,5 -o json";
        let Invocation { globals, task, .. } = parse_line(line).expect(line);
        let (wait, without) = (Some(Duration::from_secs(5)), vec![ServerId(2), ServerId(5)]);
        let expected = ValidatedTask::process(Args { wait, without, state: None });
        assert_eq!(format!("{task:?}"), format!("{expected:?}"));
        assert_eq!((globals.config, globals.format), ("c.toml".into(), OutputFormat::Json));
        assert_eq!(globals.overrides, ConfigOverrides::default());
        assert!(error("rebuild").contains("--role meta rebuild"));
        assert!(parse_line("--role server --id 1 rebuild").is_err());
    }
}
