//! `tandem admin debug-bundle`: collects diagnostics for a bug report.
//!
//! Parts that cannot be collected are listed in `missing.txt`. No part contains keys, values or
//! private keys.

use std::env;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use tandem_client::block_on;
use tandem_config::{ClusterConfig, ResolvedClientConfig};
use tandem_os::clock;
use tandem_protocol::database::Database;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::types::ServerId;
use tandem_server::process::log_in;
use tandem_server::{Exit, https};

use crate::command::{CliCommand, LocalTask, TaskProfile, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::counted;
use crate::parser::globals::GlobalOptions;
use crate::runner::{self, AuthenticatedClient};
use crate::status;
use crate::status::outage::{self, Outage};

/// The default timeout of the requests to the metaserver.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for the metrics of one process.
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);

/// Only this much of the end of a log is collected.
const LOG_BYTES_MAX: u64 = 4 << 20;

/// Earlier versions logged the key of a denied request with this message, and their logs outlive an
/// upgrade.
const DENIED: &str = "refused: [access] does not allow it";

const NEEDS_FILE: &str = "pass the complete file with --config to also collect metrics and logs";

/// Collect diagnostics for a bug report.
///
/// The bundle contains the status, the configuration, metrics, and the most recent logs on this
/// machine. It contains no keys, values or certificates.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Output directory.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

impl CliCommand for Args {
    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        Ok(ValidatedTask::local(self))
    }
}

impl LocalTask for Args {
    fn run(&self, globals: &GlobalOptions) -> Result<Exit, CommandError> {
        let config = &globals.client_config()?;
        let directory = &self.directory;
        let unwritable = |error| CommandError::unwritable(directory, &error);
        fs::create_dir_all(directory).map_err(unwritable)?;
        if fs::read_dir(directory).map_err(unwritable)?.next().is_some() {
            return Err(CommandError::usage(format!(
                "{} is not empty; specify a new or empty directory",
                directory.display()
            )));
        }
        let mut bundle =
            DebugBundleWriter { directory, written: Vec::new(), missing: String::new() };
        let about = format!(
            "tandem {}, {}, {} {}\n",
            env!("CARGO_PKG_VERSION"),
            clock::wall_clock(),
            std::env::consts::OS,
            std::env::consts::ARCH
        );
        bundle.add("about.txt", Ok(about.into_bytes()))?;
        let cluster = config.cluster();
        let path = cluster.map(ClusterConfig::path).ok_or_else(|| NEEDS_FILE.to_owned());
        let text = path.and_then(|it| fs::read(it).map_err(|error| error.to_string()));
        bundle.add("cluster.toml", text)?;
        match overview(config, globals) {
            Ok((message, json)) => {
                bundle.add("status.txt", Ok(message.into_bytes()))?;
                bundle.add("status.json", Ok(json.into_bytes()))?;
            }
            Err(MissingStatus { reason, outage }) => {
                bundle.add("status.txt", Err(reason))?;
                if let Some(outage) = outage {
                    bundle.add("outage.txt", Ok(outage.text().into_bytes()))?;
                    bundle.add("outage.json", Ok(format!("{:#}\n", outage.json()).into_bytes()))?;
                }
            }
        }
        if let Some(cluster) = cluster {
            bundle.add_metrics_and_logs(cluster)?;
        }
        let DebugBundleWriter { written, missing, .. } = bundle;
        let path = directory.join("missing.txt");
        if !missing.is_empty() {
            fs::write(&path, &missing).map_err(|error| CommandError::unwritable(&path, &error))?;
        }
        let files = counted(written.len(), "file");
        let mut text =
            format!("wrote {files} to {}: {}\n", directory.display(), written.join(", "));
        if !missing.is_empty() {
            text += &format!("could not collect:\n{missing}");
        }
        text += "systemd logs are not included; collect them with: journalctl -u 'tandem-*'";
        let json = || json!({ "written": written, "missing": Vec::from_iter(missing.lines()) });
        globals.format.print(json, &text)?;
        Ok(Exit::Success)
    }
}

/// The parts that were written, and the reasons for the missing parts.
struct DebugBundleWriter<'a> {
    directory: &'a Path,
    written: Vec<String>,
    missing: String,
}

impl DebugBundleWriter<'_> {
    fn add_metrics_and_logs(&mut self, config: &ClusterConfig) -> Result<(), CommandError> {
        for (name, url) in metrics(config) {
            self.add(&name, url.and_then(|url| fetch(config, &url)))?;
        }
        for server in config.servers() {
            let log = log_in(&server.state);
            let name = format!("server-{}.log", server.id.0);
            let tail = tail(&log).map_err(|error| format!("{}: {error}", log.display()));
            self.add(&name, tail.map(|it| redact(&String::from_utf8_lossy(&it)).into_bytes()))?;
        }
        Ok(())
    }

    /// Writes a part of the bundle, or records why it is missing.
    fn add(&mut self, name: &str, content: Result<Vec<u8>, String>) -> Result<(), CommandError> {
        match content.and_then(without_private_key) {
            Ok(content) => {
                let path = self.directory.join(name);
                fs::write(&path, content)
                    .map_err(|error| CommandError::unwritable(&path, &error))?;
                self.written.push(name.to_owned());
            }
            // Writing to a string does not fail.
            Err(reason) => drop(writeln!(self.missing, "{name}: {reason}")),
        }
        Ok(())
    }
}

/// Rejects a part with a private key, such as a `cluster.toml` that has one in place of a path.
fn without_private_key(content: Vec<u8>) -> Result<Vec<u8>, String> {
    if String::from_utf8_lossy(&content).contains("PRIVATE KEY-----") {
        return Err("omitted, because it contains a private key".to_owned());
    }
    Ok(content)
}

/// Why there is no status, and what `tandem status` prints instead.
struct MissingStatus {
    reason: String,
    outage: Option<Box<Outage>>,
}

/// The status as text and as JSON.
fn overview(
    config: &ResolvedClientConfig,
    globals: &GlobalOptions,
) -> Result<(String, String), MissingStatus> {
    let AuthenticatedClient { client, credentials } =
        runner::connect(config, globals, &TaskProfile::STATUS)
            .map_err(|error| MissingStatus { reason: error.to_string(), outage: None })?;
    let context = CommandContext {
        client,
        config: config.clone(),
        credentials,
        keyspace: Default::default(),
        databases: Database::COUNT,
        limits: ServerLimits::default(),
        timeout: globals.timeout.unwrap_or(STATUS_TIMEOUT),
        format: globals.format,
    };
    let overview = block_on(status::fetch(&context, context.timeout)).map_err(|error| {
        let outage = block_on(outage::investigate(&context, &error)).map(Box::new);
        MissingStatus { reason: error.message, outage }
    });
    block_on(context.client.close());
    let mut overview = overview?;
    // A bundle contains no keys.
    overview.integrity.iter_mut().for_each(|(_, report)| report.list_at_most(0));
    for ending in &mut overview.process_exits {
        // This is the last line of a server's log.
        ending.words = redact(&ending.words);
    }
    Ok((status::table(&overview, true), format!("{:#}\n", status::json(&overview))))
}

/// The file name and the metrics URL of each process.
fn metrics(config: &ClusterConfig) -> Vec<(String, Result<String, String>)> {
    let url = |id: ServerId| {
        let listen = config.metrics_listen().ok_or("cluster.toml has no [metrics] section")?;
        let port = listen
            .port()
            .checked_add(id.0)
            .ok_or("the metrics port plus the server ID exceeds 65535")?;
        let scheme = if config.metrics_credentials().is_some() { "https" } else { "http" };
        Ok(format!("{scheme}://{}/metrics", listen.at(port)))
    };
    let servers =
        config.servers().iter().map(|it| (format!("metrics-server-{}.txt", it.id.0), it.id));
    let all = std::iter::once(("metrics-meta.txt".to_owned(), ServerId(0))).chain(servers);
    all.map(|(name, id)| (name, url(id).map_err(|it: &str| it.to_owned()))).collect()
}

fn fetch(config: &ClusterConfig, url: &str) -> Result<Vec<u8>, String> {
    let served = config.metrics_credentials().map(|it| it.certificate.clone());
    let trusted: PathBuf = served.unwrap_or_else(|| config.ca_file());
    let caller = https::client(&trusted, None, METRICS_TIMEOUT)?;
    let failed = |error: ureq::Error| format!("{url}: {error}");
    caller.get(url).call().map_err(failed)?.body_mut().read_to_vec().map_err(failed)
}

/// The last lines of a file. A line that the size limit cuts is dropped, because `redact` could not
/// recognise it.
fn tail(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let start = file.metadata()?.len().saturating_sub(LOG_BYTES_MAX);
    file.seek(SeekFrom::Start(start))?;
    let mut reader = BufReader::new(file.take(LOG_BYTES_MAX));
    if start > 0 {
        reader.skip_until(b'\n')?;
    }
    let mut end = Vec::new();
    reader.read_to_end(&mut end)?;
    Ok(end)
}

/// Removes the keys of denied requests from a log in text or JSON format. The key is the last field
/// of its line.
fn redact(log: &str) -> String {
    let mut redacted = String::with_capacity(log.len());
    for line in log.split_inclusive('\n') {
        let (field, close) = if line.starts_with('{') { (",\"key\":", "}") } else { (" key=", "") };
        match line.split_once(field).filter(|_| line.contains(DENIED)) {
            Some((before, _)) => {
                redacted.extend([before, close, if line.ends_with('\n') { "\n" } else { "" }]);
            }
            None => redacted.push_str(line),
        }
    }
    redacted
}
