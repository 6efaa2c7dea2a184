//! One child process of the demo.
//!
//! A child has its own process group, so Ctrl-C reaches only the demo, which then stops the
//! children in order. If the demo is killed, the kernel kills the children (`PR_SET_PDEATHSIG`).

use std::env;
use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};
use tandem_server::meta::last_log_line;
use tandem_server::process::notify;

use super::directory::DemoDirectory;
use crate::failure::CommandError;

/// Holds the demo's PID in the environment of its children.
const PARENT: &str = "TANDEM_DEMO_PID";

/// The only `TANDEM_*` variables that children inherit. Others may describe another cluster.
const INHERITED: [&str; 2] = ["TANDEM_LOG", "TANDEM_LOG_FORMAT"];

/// In a child of the demo, asks the kernel for SIGKILL when the demo exits. The parent cannot do
/// that for the child without unsafe code. The main thread must call this function.
///
/// # Errors
/// The demo has already exited.
pub fn exit_with_demo() -> Result<(), CommandError> {
    let Some(demo) = env::var_os(PARENT) else { return Ok(()) };
    set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(|error| CommandError::usage(format!("cannot watch the demo: {error}")))?;
    if demo != Pid::as_raw(getppid()).to_string().as_str() {
        return Err(CommandError::usage(format!("{PARENT} does not identify the parent process")));
    }
    Ok(())
}

/// A running or exited child, which is killed on drop.
pub struct DemoProcess {
    name: String,
    log: PathBuf,
    command: Command,
    child: Child,
}

impl DemoProcess {
    /// Runs `executable` on the demo's cluster. Its output is appended to `logs/NAME.log`.
    pub fn start(
        executable: &Path,
        directory: &DemoDirectory,
        name: &str,
        arguments: &str,
    ) -> Result<DemoProcess> {
        let log = directory.logs().join(format!("{name}.log"));
        let output = File::options().append(true).create(true).open(&log);
        let output = output.with_context(|| format!("cannot write {}", log.display()))?;
        let mut command = Command::new(executable);
        command.args(arguments.split(' ')).arg("--config").arg(directory.config().path());
        command.current_dir(directory.path());
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).process_group(0);
        for variable in env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
            let is_setting = variable.starts_with("TANDEM_") && !INHERITED.contains(&&*variable);
            if is_setting || notify::ENVIRONMENT.contains(&&*variable) {
                command.env_remove(variable);
            }
        }
        command.env(PARENT, std::process::id().to_string());
        let child = command.spawn().with_context(|| format!("cannot start {name}"))?;
        Ok(DemoProcess { name: name.to_owned(), log, command, child })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The exit status, if the process has exited.
    pub fn status(&mut self) -> Result<Option<ExitStatus>> {
        self.child.try_wait().with_context(|| format!("cannot check {}", self.name))
    }

    /// Describes the exit. After an error, the last line of the log has the cause.
    pub fn describe_exit(&self, status: ExitStatus) -> String {
        match status.code() {
            Some(1..) => format!("{} failed ({status}): {}", self.name, self.last_output()),
            _ => format!("{} exited ({status})", self.name),
        }
    }

    pub fn last_output(&self) -> String {
        let line = last_log_line(&self.log);
        line.strip_prefix("tandem: ").unwrap_or(&line).to_owned()
    }

    /// Starts a process that has exited again.
    pub fn restart(&mut self) -> Result<()> {
        self.child = self.command.spawn().with_context(|| format!("cannot start {}", self.name))?;
        Ok(())
    }
}

impl Drop for DemoProcess {
    fn drop(&mut self) {
        // Neither call fails for a child, even if it has exited.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
