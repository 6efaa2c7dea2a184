//! `tandem import --dry-run`: reports what would not work, and writes nothing.

use indicatif::HumanBytes;
use serde_json::json;
use tandem_backup::import::{self, ImportOptions};
use tandem_client::block_on;
use tandem_config::ClusterLocation;
use tandem_migration::assess::{self, Assessment};
use tandem_protocol::message::{ClusterAnswer, ClusterRequest, SettingsRequest};
use tandem_protocol::settings::Namespace;
use tandem_server::Exit;

use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::namespaces;
use crate::output::counted;

#[derive(Debug)]
pub struct DryRunTask(pub ImportOptions);

impl ClientTask for DryRunTask {
    fn profile(&self) -> TaskProfile {
        self.0.profile()
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let source = self.0.server.as_ref();
        source.map(|source| context.require_database_of(&source.server)).transpose()?;
        let assessment = source.map(|source| assess::run(&source.server, context.timeout));
        let Assessment { mut problems, mut notes, evicted_keys } = assessment.unwrap_or_default();
        let preview = import::preview(&context.for_backup(), &self.0)?;
        let namespace = namespaces::selected(context)?;
        if evicted_keys > 0 {
            let evicted = format!("the source has evicted {}", counted(evicted_keys, "key"));
            match (&namespace, has_cache(context, namespace.as_ref())) {
                (_, true) => {
                    notes.push(format!("{evicted}: Tandem evicts only those of its caches"))
                }
                (Some(Namespace { name, .. }), false) => problems.push(format!(
                    "{evicted}, and {name} has no cache; run `tandem namespace set {name} \
                     --cache-databases LIST`"
                )),
                (None, false) => problems
                    .push(format!("{evicted}, and Tandem evicts only the keys of a [[cache]]")),
            }
        }
        if let Some(Namespace { name, options, .. }) = namespace
            && let Some(size) = options.bytes_max.filter(|size| preview.bytes >= *size)
        {
            let lines = if options.cache_databases.is_empty() { &mut problems } else { &mut notes };
            lines.push(format!("the keys exceed the {} of the namespace {name}", HumanBytes(size)));
        }
        let mut count = problems.len() as u64;
        if self.0.skips_unsupported {
            notes.extend(preview.problems);
        } else {
            count += preview.unsupported;
            problems.extend(preview.problems);
        }

        let keys: u64 = preview.keys.values().sum();
        let types: String =
            preview.keys.iter().map(|(kind, count)| format!(", {kind} {count}")).collect();
        let size = HumanBytes(preview.bytes);
        let mut lines = vec![format!("can import {} of {size}{types}", counted(keys, "key"))];
        if let Some((key, bytes)) = &preview.largest {
            lines.push(format!("the largest is {key}, with {}", HumanBytes(*bytes)));
        }
        lines.extend(notes.iter().map(|note| format!("note: {note}")));
        lines.extend(problems.iter().map(|problem| format!("problem: {problem}")));
        lines.push(format!("{}; nothing was written", counted(count, "problem")));
        let json = || {
            json!({
                "keys": keys, "bytes": preview.bytes, "types": preview.keys,
                "unsupported": preview.unsupported, "problems": problems, "notes": notes,
            })
        };
        context.print(json, &lines.join("\n"))?;
        Ok(if count == 0 { Exit::Success } else { Exit::Usage })
    }
}

/// Only an administrator gets the cluster's settings. Others may have the same in their file.
fn has_cache(context: &CommandContext, namespace: Option<&Namespace>) -> bool {
    if let Some(namespace) = namespace {
        return !namespace.options.cache_databases.is_empty();
    }
    let request =
        context.client.request(ClusterRequest::Settings(SettingsRequest::Show), context.timeout);
    match (block_on(request), &context.config.location) {
        (Ok(ClusterAnswer::Settings(report)), _) => !report.current.settings.caches.is_empty(),
        (_, ClusterLocation::Listed(config)) => !config.cluster_settings().caches.is_empty(),
        (_, ClusterLocation::Endpoints(_)) => false,
    }
}
