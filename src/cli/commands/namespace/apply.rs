//! `tandem namespace apply`: makes the cluster's namespaces match those that a file declares.

use std::path::{Path, PathBuf};

use serde_json::json;
use tandem_config::DeclaredNamespace;
use tandem_protocol::keyspace::{NamespaceId, NamespacePrefix};
use tandem_protocol::settings::{Namespace, NamespaceChange, NamespaceOptions};
use tandem_server::Exit;

use super::password::{NewPassword, random};
use crate::command::{CliCommand, ClientTask, TaskProfile, ValidatedTask};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::namespaces;
use crate::output::OutputFormat;
use crate::parser::globals::GlobalOptions;

/// Create or change the namespaces that a file declares.
///
/// Each [[namespace]] section has the options of `namespace create`, and an omitted one gets its
/// default. Namespaces that the file does not list are not changed, and none is deleted.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// cluster.toml, or a file with only [[namespace]] sections [default: the file of --config]
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,

    /// Print what would change, without changing it.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug)]
struct ApplyTask {
    file: PathBuf,
    dry_run: bool,
}

/// What one section needs.
struct PlannedChange {
    name: String,
    change: Option<NamespaceChange>,
    /// What an update changes, for its user.
    differences: Vec<String>,
    /// The password of a new namespace that has no `password_file`.
    generated: Option<NewPassword>,
}

impl CliCommand for Args {
    fn validate(self, globals: &GlobalOptions) -> Result<ValidatedTask, String> {
        let file = self.file.unwrap_or_else(|| globals.config.clone());
        Ok(ValidatedTask::client(ApplyTask { file, dry_run: self.dry_run }))
    }
}

impl ClientTask for ApplyTask {
    fn profile(&self) -> TaskProfile {
        TaskProfile::ADMIN
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let usage = |error: &dyn ToString| CommandError::usage(error.to_string());
        let declared = DeclaredNamespace::load(&self.file).map_err(|error| usage(&error))?;
        if declared.is_empty() && context.format == OutputFormat::Table {
            let message = format!("{} has no [[namespace]] section", self.file.display());
            return context.succeed(|| json!({}), &message);
        }
        // A mistake in any section is found before the first change.
        let mut preview = namespaces::all(context)?;
        let mut planned = Vec::new();
        for section in declared {
            let next = plan(&section, preview.named(&section.name))?;
            if let Some(change) = next.change.clone() {
                preview.apply(change, 0, |_| Default::default()).map_err(|error| {
                    CommandError::refused(format!("{}: {error}; nothing was changed", next.name))
                })?;
            }
            planned.push(next);
        }
        planned.into_iter().try_for_each(|change| self.apply(context, change))?;
        Ok(Exit::Success)
    }
}

impl ApplyTask {
    /// Prints the result at once, so that a later failure loses no password.
    fn apply(&self, context: &CommandContext, planned: PlannedChange) -> Result<(), CommandError> {
        let PlannedChange { name, change, differences, generated } = planned;
        let result = match change {
            None => "unchanged",
            Some(NamespaceChange::Create { .. }) => "created",
            Some(_) => "changed",
        };
        if let Some(change) = change.filter(|_| !self.dry_run) {
            namespaces::apply(context, change)?;
        }
        let url = generated.filter(|_| !self.dry_run).map(|password| password.url(context, &name));
        let dry_run = self.dry_run.then(|| "(dry run)".to_owned());
        let listed = (!differences.is_empty()).then(|| differences.join("; "));
        let note = Vec::from_iter([listed, url.clone(), dry_run].into_iter().flatten()).join(" ");
        let text = format!("{name}: {result} {note}");
        Ok(context.print(
            || json!({ "name": name, "result": result, "changes": differences, "url": url }),
            text.trim_end(),
        )?)
    }
}

fn plan(
    section: &DeclaredNamespace,
    current: Option<(NamespacePrefix, &Namespace)>,
) -> Result<PlannedChange, CommandError> {
    let DeclaredNamespace { name, is_sharded, options, password_file } = section.clone();
    let given = password_file.as_deref().map(read_password).transpose()?;
    let declared_password = given.as_ref().map(|password| password.hash);
    let Some((prefix, current)) = current else {
        let generated = given.is_none().then(NewPassword::generate).transpose()?;
        let passwords = given.iter().chain(&generated).map(|password| password.hash).collect();
        let namespace =
            Namespace { name: name.clone(), revision: 0, options, passwords, declared_password };
        let change = NamespaceChange::Create { id: NamespaceId(random()?), is_sharded, namespace };
        return Ok(PlannedChange {
            name,
            change: Some(change),
            differences: Vec::new(),
            generated,
        });
    };
    if prefix.key_set().is_none() != is_sharded {
        let switch = if is_sharded { "on" } else { "off" };
        return Err(CommandError::refused(format!(
            "{name}: `sharded` has changed, which needs an offline copy; run `tandem namespace \
             reshard {name} --sharded {switch}` first. Nothing was changed"
        )));
    }
    let NamespaceOptions { parameters, is_offline, .. } = current.options.clone();
    let options = NamespaceOptions { parameters, is_offline, ..options };
    let mut next = Namespace { options, declared_password, ..current.clone() };
    let pairs = describe(&current.options).into_iter().zip(describe(&next.options));
    let mut differences = Vec::from_iter(
        pairs
            .filter(|(old, new)| old != new)
            .map(|((key, old), (_, new))| format!("{key} {old} -> {new}")),
    );
    // Only a change of the file starts a rotation, so a retired password does not return.
    if let Some(hash) = declared_password.filter(|hash| current.declared_password != Some(*hash)) {
        next.passwords.retain(|known| *known != hash);
        next.passwords.push(hash);
        let retire = format!("`tandem namespace rotate-password {name} --retire`");
        if next.passwords.len() > Namespace::PASSWORDS_MAX {
            return Err(CommandError::refused(format!(
                "{name}: a rotation is in progress, and its application may use either password; \
                 finish it with {retire}. Nothing was changed"
            )));
        }
        if next.passwords != current.passwords {
            differences.push(format!("password; end the previous one with {retire}"));
        }
    }
    let change = (next != *current).then(|| {
        let namespace = Namespace { revision: current.revision.saturating_add(1), ..next };
        NamespaceChange::Update { prefix, namespace }
    });
    Ok(PlannedChange { name, change, differences, generated: None })
}

fn describe(options: &NamespaceOptions) -> [(&'static str, String); 5] {
    [
        ("size", options.bytes_max.map_or("none".to_owned(), |bytes| bytes.to_string())),
        ("databases", options.databases.to_string()),
        ("cache_databases", format!("{:?}", Vec::from_iter(&options.cache_databases))),
        ("cache_policy", options.cache_policy.name().to_owned()),
        ("flush", options.may_flush.to_string()),
    ]
}

fn read_password(path: &Path) -> Result<NewPassword, CommandError> {
    let text = tandem_config::read_text(path).map_err(|it| CommandError::usage(it.to_string()))?;
    NewPassword::chosen(text.trim_start_matches('\u{feff}').trim()).ok_or_else(|| {
        CommandError::usage(format!(
            "{} must contain `tandem_` and at least 22 random letters and digits, as from: echo \
             tandem_$(openssl rand -hex 16)",
            path.display()
        ))
    })
}
