//! Runs the client commands of a given binary, of any version, against the drill's cluster.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use serde_json::Value;
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{command, wait};

/// A child process that is killed on drop.
pub struct ChildGuard(pub Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The command line of one binary.
#[derive(Clone, Debug)]
pub struct Cli {
    pub binary: PathBuf,
    pub config: PathBuf,
    /// The client or admin that runs the commands.
    pub identity: &'static str,
}

impl Cli {
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(["--role", "client", "--as", self.identity, "-o", "json", "--config"]);
        command.arg(&self.config).args(arguments).stdin(Stdio::null());
        command
    }

    /// Runs a command that must succeed. Returns its JSON document, or null if it prints nothing.
    pub fn run(&self, arguments: &[&str]) -> Result<Value> {
        let output = command::run(&mut self.command(arguments))?;
        if output.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_str(&output).with_context(|| format!("output of {arguments:?}"))
    }

    /// Runs `admin finalize-format`. A late heartbeat makes it refuse, so that refusal is retried.
    pub fn finalize_format(&self) -> Result<Value> {
        wait::until("all servers to be up", HEALTH_TIMEOUT, || {
            match self.run(&["--timeout", "1m", "admin", "finalize-format"]) {
                Err(error) if error.to_string().contains(" is not up") => Err(error.to_string()),
                result => Ok(result),
            }
        })?
    }
}

/// Whether `binary` has the client command `words`.
pub fn has_command(binary: &Path, words: &[&str]) -> Result<bool> {
    let mut help = Command::new(binary);
    Ok(help.args(["--role", "client"]).args(words).arg("--help").output()?.status.success())
}
