//! `admin debug-bundle`: gathers what helps to find the cause of trouble.
//!
//! Parts that cannot be collected are listed in `missing.txt`. No part contains keys, values or
//! private keys.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use tandem_client::block_on;
use tandem_config::ClusterConfig;
use tandem_os::clock;
use tandem_protocol::types::ServerId;
use tandem_server::Exit;
use tandem_server::Format;
use tandem_server::https;
use tandem_server::process::log_in;

use super::{ClientRequest, Context, Failure, connect, operate, print_alone, status};
use crate::run::report::counted;

/// How long the metaserver has for its answers.
const PATIENCE: Duration = Duration::from_secs(5);

/// How long a process has for its metrics.
const METRICS: Duration = Duration::from_secs(2);

/// The end of a log that is taken.
const LOG_BYTES_MAX: u64 = 4 << 20;

/// Earlier versions logged the key of a denied request with this message, and their logs outlive an
/// upgrade.
const DENIED: &str = "refused: [access] does not allow it";

/// What is gathered, and what could not be.
struct Bundle<'a> {
    folder: &'a Path,
    written: Vec<String>,
    missing: String,
}

impl Bundle<'_> {
    /// Writes a part, or notes why it is missing.
    fn add(&mut self, name: &str, content: Result<Vec<u8>, String>) -> Result<(), Failure> {
        match content {
            Ok(content) => {
                let path = self.folder.join(name);
                fs::write(&path, content).map_err(|error| unwritable(&path, &error))?;
                self.written.push(name.to_owned());
            }
            // Writing to a string does not fail.
            Err(reason) => drop(writeln!(self.missing, "{name}: {reason}")),
        }
        Ok(())
    }
}

fn unwritable(path: &Path, error: &std::io::Error) -> Failure {
    Failure::usage(format!("cannot write {}: {error}", path.display()))
}

pub(super) fn run(
    config: &ClusterConfig,
    request: &ClientRequest,
    folder: &Path,
) -> Result<Exit, Failure> {
    fs::create_dir_all(folder).map_err(|error| unwritable(folder, &error))?;
    let is_empty = fs::read_dir(folder).map(|mut it| it.next().is_none());
    if !is_empty.map_err(|error| unwritable(folder, &error))? {
        return Err(Failure::usage(format!(
            "{} is not empty; specify a new or empty directory",
            folder.display()
        )));
    }
    let mut bundle = Bundle { folder, written: Vec::new(), missing: String::new() };
    let about = format!(
        "tandem {}, {}, {} {}\n",
        env!("CARGO_PKG_VERSION"),
        clock::wall_clock(),
        std::env::consts::OS,
        std::env::consts::ARCH
    );
    bundle.add("about.txt", Ok(about.into_bytes()))?;
    let text = fs::read(config.path()).map_err(|error| error.to_string());
    bundle.add("cluster.toml", text)?;
    match overview(config, request) {
        Ok((words, json)) => {
            bundle.add("status.txt", Ok(words.into_bytes()))?;
            bundle.add("status.json", Ok(json.into_bytes()))?;
        }
        Err(reason) => bundle.add("status.txt", Err(reason))?,
    }
    for (name, url) in metrics(config) {
        bundle.add(&name, url.and_then(|url| fetch(config, &url)))?;
    }
    for server in config.servers() {
        let log = log_in(&server.state);
        let name = format!("server-{}.log", server.id.0);
        let end = end_of(&log).map_err(|error| format!("{}: {error}", log.display()));
        bundle.add(&name, end.map(|it| redact(&String::from_utf8_lossy(&it)).into_bytes()))?;
    }
    let Bundle { written, missing, .. } = bundle;
    let path = folder.join("missing.txt");
    if !missing.is_empty() {
        fs::write(&path, &missing).map_err(|error| unwritable(&path, &error))?;
    }
    let told = match request.format {
        Format::Json => {
            let missing: Vec<&str> = missing.lines().collect();
            format!("{}\n", json!({ "written": written, "missing": missing }))
        }
        Format::People => {
            let folder = folder.display();
            let mut words = format!(
                "wrote {} to {folder}: {}\n",
                counted(written.len(), "file"),
                written.join(", ")
            );
            if !missing.is_empty() {
                let _ = write!(words, "could not collect:\n{missing}");
            }
            words + "systemd logs are not included; collect them with: journalctl -u 'tandem-*'\n"
        }
    };
    Ok(print_alone(told.as_bytes()))
}

/// The status in words and as JSON.
fn overview(config: &ClusterConfig, request: &ClientRequest) -> Result<(String, String), String> {
    let context = Context {
        config: config.clone(),
        name: super::name_for(config, request),
        client: connect(config, request).map_err(|error| error.to_string())?,
        limits: config.machine_limits(),
        timeout: request.timeout.unwrap_or(PATIENCE),
        format: request.format,
        writes: request.writes,
    };
    let overview = block_on(operate::ask_overview(&context, context.timeout));
    block_on(context.client.close());
    let mut overview = overview.map_err(|failure| failure.words)?;
    for ending in &mut overview.endings {
        // This is the last line of a server's log.
        ending.words = redact(&ending.words);
    }
    Ok((status::table(&overview, true), format!("{:#}\n", status::json(&overview))))
}

/// Where each process serves its metrics, with the name of its part.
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
    let shown = config.metrics_credentials().map(|it| it.certificate.clone());
    let trusted: PathBuf = shown.unwrap_or_else(|| config.ca_file());
    let caller = https::client(&trusted, None, METRICS)?;
    let failed = |error: ureq::Error| format!("{url}: {error}");
    caller.get(url).call().map_err(failed)?.body_mut().read_to_vec().map_err(failed)
}

/// The last lines of a file. A line that the size limit cuts is dropped, because `redact` could not
/// recognise it.
fn end_of(path: &Path) -> std::io::Result<Vec<u8>> {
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
