//! `tandem admin config show`: prints the cluster settings.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tandem_config::SettingsDocument;
use tandem_protocol::database::Database;
use tandem_protocol::message::{Grant, OnPending, Revocations, SettingsReport, SettingsRequest};
use tandem_protocol::settings::ClusterSettings;
use tandem_protocol::types::Key;
use tandem_server::Exit;

use crate::command::{CliCommand, ClientTask, TaskProfile, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::{self, OutputFormat};
use crate::parser::globals::GlobalOptions;
use crate::{metaserver, status};

/// Print the current settings and their version.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Print the settings as a file that `diff` and `apply` accept.
    #[arg(long)]
    toml: bool,
}

impl CliCommand for Args {
    fn validate(self, globals: &GlobalOptions) -> Result<ValidatedTask, String> {
        if self.toml && globals.format == OutputFormat::Json {
            return Err("--toml cannot be combined with -o json".to_owned());
        }
        Ok(ValidatedTask::client(ShowTask(self)))
    }
}

#[derive(Debug)]
struct ShowTask(Args);

impl ClientTask for ShowTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let SettingsReport { current, status: file, .. } =
            metaserver::settings(context, SettingsRequest::Show)?;
        if self.0.toml {
            let (cluster, version) =
                (context.credentials.identity.cluster.clone(), current.version);
            let file =
                SettingsDocument { cluster, settings: current.settings, warnings: Vec::new() };
            let header = format!("# tandem admin config apply FILE --if-version {version}");
            output::text(&format!("{header}\n\n{}", file.to_toml()))?;
            return Ok(Exit::Success);
        }
        let Revocations { certificates, removed } = &current.revocations;
        if context.format == OutputFormat::Json {
            let mut shown = settings_json(&current.settings);
            shown["version"] = current.version.into();
            shown["locked_out"] = json!(removed);
            shown["revoked"] = certificates.keys().map(ToString::to_string).collect();
            shown["metaserver_file"] = status::json::settings_file(&file);
            output::json(&shown)?;
            return Ok(Exit::Success);
        }
        let mut lines = vec![format!("version {}", current.version)];
        lines.extend(current.settings.entries());
        lines.extend(removed.iter().map(|it| format!("locked out: {}", it.escape_debug())));
        lines.extend(certificates.keys().map(|id| format!("revoked certificate: {id}")));
        output::text(&format!("{}\n{}", lines.join("\n"), status::settings::table(&file)))?;
        Ok(Exit::Success)
    }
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
    let caches = settings.caches.0.iter().map(|(prefix, rule)| {
        let name = |key: &Key| String::from_utf8_lossy(Database::split(key).1).into_owned();
        json!({
            "database": Database::split(prefix).0.index(), "prefix": name(prefix),
            "policy": rule.policy.name(),
            "size": rule.bytes_max, "except": rule.except.iter().map(name).collect::<Value>(),
        })
    });
    let servers = settings.servers.iter().map(|(id, zone)| json!({ "id": id.0, "zone": zone }));
    let (elastic, scaling) = (settings.elastic, settings.elastic.scaling);
    json!({
        "servers": servers.collect::<Value>(),
        "clients": named("client/"),
        "admins": named("admin/"),
        "access": access,
        "keys": keys.collect::<Value>(),
        "caches": caches.collect::<Value>(),
        "elastic": {
            "balance": if elastic.is_automatic { "auto" } else { "manual" },
            "high": scaling.map(|it| it.high), "low": scaling.map(|it| it.low),
            "min": scaling.map(|it| it.min), "max": scaling.map(|it| it.max),
            "hold_ms": elastic.hold.as_millis(),
            "dry_run": elastic.is_dry,
        },
    })
}
