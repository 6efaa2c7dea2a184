//! Tells the user how to connect to the demo.

use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::{Map, Value, json};
use tandem_protocol::text;

use super::directory::DemoDirectory;
use super::namespace::NAME;
use super::process::DemoProcess;
use super::supervisor::RESTART_DELAY;
use super::{cluster_file, ports};
use crate::output::{self, OutputFormat};

/// Variables that would take precedence over the demo's `cluster.toml` in the user's other
/// terminal, whose environment the demo cannot see.
const OVERRIDES: &str = "TANDEM_ENDPOINTS TANDEM_CACERT TANDEM_CERT TANDEM_KEY TANDEM_AS";

const TAKEOVER: &str = "\
Kill the active metaserver. A standby takes over, and serves the console:

  kill -9 $(tandem status | awk '$2 == \"active\" { print $3 }')
  tandem status

";

pub struct DemoInstructions<'a> {
    pub directory: &'a DemoDirectory,
    /// The first one is a server.
    pub processes: Vec<&'a DemoProcess>,
    /// Of the demo's namespace.
    pub password: String,
    pub redis_port: u16,
}

impl DemoInstructions<'_> {
    pub fn print(&self, format: OutputFormat) -> Result<()> {
        let text = match format {
            OutputFormat::Json => format!("{}\n", self.json()),
            OutputFormat::Table => self.text(),
        };
        match output::flushed(text.as_bytes()) {
            // The reader, such as `head`, has seen enough. The cluster keeps running.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            printed => printed.context("cannot write to standard output"),
        }
    }

    fn console(&self) -> String {
        let config = self.directory.config();
        let scheme = if config.metrics_credentials().is_some() { "https" } else { "http" };
        format!("{scheme}://{}/", cluster_file::console(config))
    }

    fn url(&self) -> String {
        format!("redis://{NAME}:{}@{}", self.password, ports::redis_address(self.redis_port))
    }

    fn json(&self) -> Value {
        let processes = self.processes.iter().map(|it| (it.name().to_owned(), it.id().into()));
        json!({
            "directory": self.directory.path().to_string_lossy(),
            "config": self.directory.config().path().to_string_lossy(),
            "console": self.console(),
            "redis": ports::redis_address(self.redis_port).to_string(),
            "url": self.url(),
            "processes": processes.collect::<Map<_, _>>(),
        })
    }

    fn text(&self) -> String {
        let config = self.directory.config();
        let servers = output::counted(config.servers().len(), "server");
        let (console, logs) = (self.console(), shell_word(&self.directory.logs()));
        let file = shell_word(config.path());
        let url = self.url();
        let (server, pid) = (self.processes[0].name(), self.processes[0].id());
        let delay = RESTART_DELAY.as_secs();
        let data = match self.directory.is_kept() {
            true => "The data is kept for the next start with this --dir.",
            false => "The data is then deleted; start with --dir DIR to keep it.",
        };
        let (metaservers, takeover) = match config.standbys().len() {
            0 => ("a metaserver".to_owned(), ""),
            standbys => (output::counted(standbys + 1, "metaserver"), TAKEOVER),
        };
        format!(
            "\
The demo cluster is ready: {metaservers}, {servers} and a Redis sidecar.

  Redis    {url}
  Console  {console}
  Logs     {logs}

Connect from another terminal:

  unset {OVERRIDES}
  export TANDEM_CONFIG={file}
  export REDIS_URL={url}
  tandem put greeting hello --namespace {NAME}
  redis-cli -u $REDIS_URL get greeting

Kill {server} and watch the failover. The demo restarts the server after {delay} s:

  kill -9 {pid}
  tandem get greeting --namespace {NAME}
  tandem status

{takeover}Press Ctrl-C to stop. {data}
"
        )
    }
}

/// Quotes `path` for a shell, if necessary.
fn shell_word(path: &Path) -> String {
    let is_plain = |it: char| it.is_alphanumeric() || "/._-".contains(it);
    match path.to_str() {
        Some(path) if path.chars().all(is_plain) => path.to_owned(),
        Some(path) if !path.contains(char::is_control) => {
            format!("'{}'", path.replace('\'', r"'\''"))
        }
        _ => text::quoted(path.as_os_str().as_bytes()).to_string(),
    }
}
