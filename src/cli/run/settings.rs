//! `admin config show`, `diff` and `apply`, and the settings' part of `status`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use tandem_client::block_on;
use tandem_config::ClusterConfig;
use tandem_os::clock;
use tandem_protocol::message::{
    ClusterAnswer, ClusterRefusal, ClusterRequest, Grant, OnPending, Revocations, SettingsReport,
    SettingsRequest, SettingsStatus,
};
use tandem_protocol::settings::{ClusterSettings, Difference};
use tandem_protocol::time::Span;
use tandem_protocol::types::Key;
use tandem_protocol::wire::{Kind, Limits};
use tandem_server::Format;
use tandem_server::{Exit, say};

use super::operate::{POLL, accepted, misfit};
use super::{Context, Failure, report};

const SCOPE: &str = " (servers, zones, clients, access, keys and elastic)";

/// A subcommand of `admin config`. Without a `file` it uses the client's own configuration.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ConfigCommand {
    Show,
    Diff { file: Option<PathBuf> },
    Apply { file: Option<PathBuf>, if_version: Option<u64> },
}

pub(super) fn run(context: &Context, command: ConfigCommand) -> Result<Exit, Failure> {
    let config = &context.config;
    match command {
        ConfigCommand::Show => show(context),
        ConfigCommand::Diff { file } => diff(context, &load(config, file)?),
        ConfigCommand::Apply { file, if_version } => {
            apply(context, load(config, file)?, if_version)
        }
    }
}

fn load(config: &ClusterConfig, file: Option<PathBuf>) -> Result<ClusterSettings, Failure> {
    let path = file.unwrap_or_else(|| config.path().to_owned());
    // The loader's remedy for a missing file is `--config`, which does not name this file.
    std::fs::File::open(&path)
        .map_err(|error| super::unreadable(&path.display().to_string(), &error))?;
    let loaded = ClusterConfig::load(&path).map_err(|error| Failure::usage(error.to_string()))?;
    if loaded.name() != config.name() {
        let (path, theirs, ours) = (path.display(), loaded.name(), config.name());
        return Err(Failure::usage(format!("{path} is for the cluster '{theirs}', not '{ours}'")));
    }
    loaded.warnings().iter().for_each(|it| say(format_args!("tandem: warning: {it}")));
    Ok(loaded.cluster_settings())
}

/// Sends a request, and retries while a new metaserver collects the servers' versions.
pub(super) fn request(
    context: &Context,
    request: SettingsRequest,
) -> Result<SettingsReport, Failure> {
    let request = ClusterRequest::Settings(request);
    let deadline = clock::now() + Span::from(context.timeout);
    loop {
        let left = Duration::from(deadline.since(clock::now()));
        let answer = block_on(context.client.request(request.clone(), left));
        if answer == Ok(ClusterAnswer::Refused(ClusterRefusal::Busy)) && left > 2 * POLL {
            thread::sleep(POLL);
            continue;
        }
        return match accepted(answer)? {
            ClusterAnswer::Settings(report) => Ok(*report),
            _ => misfit(),
        };
    }
}

fn show(context: &Context) -> Result<Exit, Failure> {
    let SettingsReport { current, status, .. } = request(context, SettingsRequest::Show)?;
    let Revocations { certificates, removed } = &current.revocations;
    if context.format == Format::Json {
        let mut shown = settings_json(&current.settings);
        shown["version"] = current.version.into();
        shown["locked_out"] = json!(removed);
        shown["revoked"] = certificates.keys().map(ToString::to_string).collect();
        shown["metaserver_file"] = file_json(&status);
        report::print(&shown)?;
        return Ok(Exit::Done);
    }
    let mut lines = vec![format!("version {}", current.version)];
    lines.extend(current.settings.entries());
    lines.extend(removed.iter().map(|it| format!("locked out: {}", it.escape_debug())));
    lines.extend(certificates.keys().map(|id| format!("revoked certificate: {id}")));
    report::text(&format!("{}\n{}", lines.join("\n"), status_lines(&status)))?;
    Ok(Exit::Done)
}

fn diff(context: &Context, file: &ClusterSettings) -> Result<Exit, Failure> {
    let current = request(context, SettingsRequest::Show)?.current;
    let changes = current.settings.difference(file);
    let summary = if changes.is_empty() { "the file matches" } else { "the file differs from" };
    let summary = format!("{summary} version {} of the cluster settings{SCOPE}", current.version);
    print_changes(context, current.version, &changes, &summary)?;
    Ok(if changes.is_empty() { Exit::Done } else { Exit::NotFound })
}

fn apply(
    context: &Context,
    file: ClusterSettings,
    if_version: Option<u64>,
) -> Result<Exit, Failure> {
    let refuse = |words: String| Err(Failure { exit: Exit::Refused, words });
    let before = request(context, SettingsRequest::Show)?.current;
    let admin = &context.name;
    let own = Revocations::holder("admin", admin);
    if before.settings.identities.contains(&own) && !file.identities.contains(&own) {
        return refuse(format!(
            "the file has no [[admin]] named '{admin}', so applying it would lock you out; apply \
             it as another administrator with --as"
        ));
    }
    let changes = before.settings.difference(&file);
    let expected = if_version.unwrap_or(before.version);
    let apply = SettingsRequest::Apply { expected, settings: Box::new(file) };
    let bytes_max = Limits::default().body_bytes_max(Kind::ClusterRequest);
    if !postcard::to_stdvec(&apply).is_ok_and(|it| it.len() < bytes_max) {
        return refuse(format!(
            "the settings are larger than the {} KiB that this command can send; edit the active \
             metaserver's cluster.toml instead",
            bytes_max >> 10
        ));
    }
    let version = request(context, apply)?.current.version;
    let summary = if changes.is_empty() { "nothing to apply" } else { "applied" };
    let summary = format!("{summary}: the cluster settings{SCOPE} are at version {version}");
    print_changes(context, version, &changes, &summary)?;
    Ok(Exit::Done)
}

fn print_changes(
    context: &Context,
    version: u64,
    changes: &Difference,
    summary: &str,
) -> std::io::Result<()> {
    let lines: Vec<String> = changes.lines().chain([summary.to_owned()]).collect();
    let json = || json!({ "version": version, "removed": changes.removed, "added": changes.added });
    context.tell(json, &lines.join("\n"))
}

/// The warnings about the active metaserver's file, if there are any.
pub(super) fn status_lines(status: &SettingsStatus) -> String {
    let (mut text, version) = (String::new(), status.version);
    // Writing to a string does not fail.
    if let Some(error) = &status.file_error {
        let _ = writeln!(
            text,
            "WARNING: the metaserver rejected its cluster.toml, and version {version} of the \
             settings stays in effect: {error}"
        );
    } else if status.file_differences > 0 {
        let _ = writeln!(
            text,
            "WARNING: the metaserver's cluster.toml differs from version {version} of the \
             settings, which is in effect. Replace that file with the one that was applied, or \
             compare a copy of it with `tandem admin config diff FILE`"
        );
    }
    text
}

pub(super) fn status_json(status: &SettingsStatus) -> Value {
    json!({ "version": status.version, "metaserver_file": file_json(status) })
}

fn file_json(status: &SettingsStatus) -> Value {
    json!({ "differences": status.file_differences, "error": status.file_error })
}

fn settings_json(settings: &ClusterSettings) -> Value {
    let text = |key: &Key| String::from_utf8_lossy(key).into_owned();
    let named = |role| -> Vec<&str> {
        settings.identities.iter().filter_map(|it| it.strip_prefix(role)).collect()
    };
    let grant = |it: &Grant| {
        let [read, write] =
            [&it.read, &it.write].map(|all| all.iter().map(text).collect::<Value>());
        json!({
            "read": read, "write": write,
            "requests": it.requests, "bytes": it.bytes, "stored": it.stored,
        })
    };
    let access = settings.access.grants.as_ref();
    let access =
        access.map(|all| all.iter().map(|it| (it.0, grant(it.1))).collect::<BTreeMap<_, _>>());
    let keys = settings.keys.iter().map(|(prefix, rule)| {
        let on_pending = rule.map(|it| if it == OnPending::Wait { "wait" } else { "refuse" });
        let ack = if rule.is_some() { "primary" } else { "every" };
        json!({ "prefix": text(prefix), "ack": ack, "on_pending": on_pending })
    });
    let servers = settings.servers.iter().map(|(id, zone)| json!({ "id": id.0, "zone": zone }));
    let (elastic, scaling) = (settings.elastic, settings.elastic.scaling);
    json!({
        "servers": servers.collect::<Value>(),
        "clients": named("client/"),
        "admins": named("admin/"),
        "access": access,
        "keys": keys.collect::<Value>(),
        "elastic": {
            "balance": if elastic.is_automatic { "auto" } else { "manual" },
            "high": scaling.map(|it| it.high), "low": scaling.map(|it| it.low),
            "min": scaling.map(|it| it.min), "max": scaling.map(|it| it.max),
            "hold_ms": elastic.hold.as_millis(),
            "dry_run": elastic.is_dry,
        },
    })
}
