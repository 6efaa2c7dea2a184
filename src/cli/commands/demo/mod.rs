//! `tandem demo`: runs a complete cluster on this machine until it is interrupted.
//!
//! The demo is a small service manager. The servers, the metaserver and the sidecar are its child
//! processes, and run the same code as in production.

mod cluster_file;
mod directory;
mod instructions;
mod namespace;
mod ports;
mod process;
mod supervisor;

use std::path::PathBuf;

use anyhow::Result;
use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use tandem_server::Exit;

use self::cluster_file::{DemoFileOptions, PORT_MAX};
use self::directory::DemoDirectory;
use self::instructions::DemoInstructions;
use self::supervisor::{DemoSupervisor, Startup};
use crate::command::{CliCommand, CommandSyntax, LocalTask, ValidatedTask};
use crate::failure::CommandError;
use crate::output::OutputFormat;
use crate::parser::globals::GlobalOptions;

pub use self::process::exit_with_demo;

/// Run a local cluster with a console and a Redis sidecar.
///
/// Creates certificates, starts a metaserver, three servers and the sidecar on 127.0.0.1, and
/// prints the URL of a namespace. A process that is killed is restarted. Ctrl-C stops the cluster
/// and, without --dir, deletes its data.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Keep the data in DIR, which is new, empty or from an earlier demo [default: a temporary
    /// directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Port of the console, and the first of the cluster's five consecutive ports [default: 4700,
    /// or the port that DIR used last]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=i64::from(PORT_MAX)))]
    port: Option<u16>,
    /// Number of metaservers. With 3, a standby takes over if the active one is killed, and the
    /// cluster uses nine ports [default: 1, or the number that DIR used last]
    #[arg(long, value_name = "N")]
    #[arg(value_parser = PossibleValuesParser::new(["1", "3"]).try_map(|it| it.parse::<u16>()))]
    metaservers: Option<u16>,
    /// Port of the Redis sidecar.
    #[arg(long, value_name = "PORT", default_value_t = ports::REDIS)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    redis_port: u16,
}

const EXAMPLES: &str = "\
Examples:
  tandem demo                                  # runs until Ctrl-C
  tandem demo --metaservers 3                  # standbys; runs until Ctrl-C
  tandem demo --dir demo-data                  # keeps data; runs until Ctrl-C
  tandem demo --port 4800 --redis-port 6380    # other ports; runs until Ctrl-C";

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = CommandSyntax { is_in_repl: false, ..CommandSyntax::DEFAULT };

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        Ok(ValidatedTask::process(self))
    }
}

impl LocalTask for Args {
    fn run(&self, globals: &GlobalOptions) -> Result<Exit, CommandError> {
        let failure =
            |exit| move |error: anyhow::Error| CommandError { exit, message: format!("{error:#}") };
        // From here on, a signal no longer terminates the process without cleaning up.
        let mut supervisor = DemoSupervisor::new().map_err(failure(Exit::Usage))?;
        let directory = self.prepare().map_err(failure(Exit::Usage))?;
        let served = self.serve(&mut supervisor, &directory, globals.format);
        // The processes must be gone before a temporary directory is deleted.
        drop(supervisor);
        let closed = directory.close();
        served.and(closed).map(|()| Exit::Success).map_err(failure(Exit::Unavailable))
    }
}

impl Args {
    /// Writes the configuration and the certificates, if all ports are free.
    fn prepare(&self) -> Result<DemoDirectory> {
        let options = DemoFileOptions { port: self.port, metaservers: self.metaservers };
        DemoDirectory::prepare(self.dir.as_deref(), options, |config| {
            ports::check(config, self.redis_port)
        })
    }

    fn serve(
        &self,
        supervisor: &mut DemoSupervisor,
        directory: &DemoDirectory,
        format: OutputFormat,
    ) -> Result<()> {
        let password = namespace::prepare(directory.path())?;
        if supervisor.start(directory, self.redis_port)? == Startup::Interrupted {
            return Ok(());
        }
        let processes = supervisor.processes();
        DemoInstructions { directory, processes, password, redis_port: self.redis_port }
            .print(format)?;
        supervisor.supervise()?;
        if directory.is_kept() {
            supervisor.stop_gracefully(directory)?;
        }
        Ok(())
    }
}
