//! `tandem admin backup`: takes an online backup of all key sets.

use std::path::PathBuf;

use serde_json::json;
use tandem_server::Exit;
use tandem_server::process::inherited;

use crate::command::{ClientTask, TaskProfile, TaskWorkload};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::output::counted;
use crate::terminal::Terminal;

/// Back up all keys online, as a consistent snapshot.
///
/// The backup is the state of one instant near its end. Writes wait for about one round trip
/// while that instant is chosen.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Destination directory, which must be empty or not exist yet.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

const EXAMPLES: &str = "\
Examples:
  tandem admin backup ./backup
  tandem admin verify-backup ./backup";

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile { workload: TaskWorkload::Bulk, ..TaskProfile::ADMIN }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        crate::namespaces::warn_about_omitted(context)?;
        let directory = &self.directory;
        inherited::restrict_umask();
        let manifest = tandem_backup::back_up(&context.for_backup(), directory)?;
        let (bytes, key_sets) = (manifest.bytes(), manifest.key_sets);
        let text = format!(
            "backed up {key_sets} ({bytes}) to {}; check the backup with `tandem admin \
             verify-backup`",
            directory.display(),
            key_sets = counted(key_sets, "key set"),
            bytes = counted(bytes, "byte")
        );
        let omitted = &manifest.omitted;
        context
            .print(|| json!({ "key_sets": key_sets, "bytes": bytes, "omitted": omitted }), &text)?;
        tandem_backup::require_complete("backup", omitted, &Terminal)?;
        Ok(Exit::Success)
    }
}
