//! `tandem admin meta migrate`: moves the metaserver's state from its file to etcd, or back.
//!
//! The rows are durable at the destination before the source is retired. If both stores have the
//! same rows, an earlier migration was interrupted, and this run completes it.

use std::path::PathBuf;

use clap::ValueEnum;
use serde_json::json;
use tandem_disk::journal::Journal;
use tandem_disk::rows::MetaStore;
use tandem_protocol::records::MetaRecord;
use tandem_server::Exit;
use tandem_server::etcd::{ElectionStatus, EtcdRows};
use tandem_server::meta::own_name;
use tandem_server::process::StateDir;

use crate::command::{CliCommand, LocalTask, ValidatedTask};
use crate::failure::CommandError;
use crate::output::counted;
use crate::parser::globals::GlobalOptions;

/// How often the leader is checked before it counts as running. A metaserver that has just exited
/// keeps its etcd lease for a few seconds.
const LEADER_CHECKS_MAX: u32 = 60;

/// Move the metaserver's state from its file to etcd, or back.
///
/// Stop all metaservers, and run this command on the metaserver's machine. Servers and clients
/// keep running. cluster.toml must have an `[etcd]` section.
///
/// Afterwards, set `store = "etcd"` or `store = "file"` in `[meta]` and start the metaservers.
/// The old state is retired so that no metaserver can start from it by mistake. To finish an
/// interrupted migration, run the same command again.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Destination: the etcd cluster in cluster.toml, or a file in the state directory.
    #[arg(long, value_enum, value_name = "STORE")]
    to: MetaStateBackend,
    /// State directory of the metaserver [default: from cluster.toml]
    #[arg(long, value_name = "DIR")]
    state: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum MetaStateBackend {
    Etcd,
    File,
}

impl CliCommand for Args {
    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        Ok(ValidatedTask::local(self))
    }
}

impl LocalTask for Args {
    fn run(&self, globals: &GlobalOptions) -> Result<Exit, CommandError> {
        let config = &globals.load_config()?;
        let to_etcd = self.to == MetaStateBackend::Etcd;
        let refused = CommandError::refused;
        let directory = self.state.clone().unwrap_or_else(|| config.meta().state.clone());
        if config.etcd().is_none() {
            let path = config.path().display();
            return Err(CommandError::usage(format!(
                "{path} has no [etcd] section; add one first"
            )));
        }
        if to_etcd && !Journal::is_in(&directory) {
            let message = format!("{} contains no metaserver state", directory.display());
            return Err(refused(format!("{message}; specify the state directory with --state")));
        }
        let state = StateDir::lock(&directory).map_err(|error| refused(error.to_string()))?;
        let point = Journal::open(state.path());
        let (mut journal, in_file) = point.map_err(|error| refused(error.to_string()))?;
        let mut checks = 0;
        let mut active = String::new();
        let wait = |election| {
            match election {
                ElectionStatus::Active(name) => active = name,
                ElectionStatus::Error(error) => active = error.to_string(),
                ElectionStatus::Waiting => {}
            }
            checks += 1;
            checks < LEADER_CHECKS_MAX
        };
        let point = EtcdRows::open(config, &own_name(config), wait);
        let mut rows = point.map_err(|error| match active.as_str() {
            "" => refused(error.to_string()),
            active => refused(format!("stop all metaservers first: {active}")),
        })?;
        let in_etcd = rows.records();
        let (from, to) = if to_etcd { (&in_file, &in_etcd) } else { (&in_etcd, &in_file) };
        let moved = needs_copy(from, to).and_then(|is_new| {
            let message = |error: tandem_disk::journal::MetaStoreError| error.to_string();
            match (to_etcd, is_new) {
                (true, true) => rows.commit(from).map_err(message)?,
                (false, true) => journal.commit(from).map_err(message)?,
                (_, false) => {}
            }
            if to_etcd {
                return journal.mark_migrated().map_err(message);
            }
            rows.clear().and_then(|()| journal.remove_migrated()).map_err(message)
        });
        rows.term().resign();
        moved.map_err(refused)?;
        let count = from.len();
        let store = if to_etcd { "etcd" } else { "file" };
        let text = format!(
            "migrated {} to {store}; set store = \"{store}\" in the [meta] section of {}, then \
             start the metaserver",
            counted(count, "row"),
            config.path().display()
        );
        globals.format.print(|| json!({ "moved": count, "to": store }), &text)?;
        Ok(Exit::Success)
    }
}

/// Whether the rows have to be written; false if the destination already has them.
fn needs_copy(from: &[MetaRecord], to: &[MetaRecord]) -> Result<bool, String> {
    match (from, to) {
        ([], _) => Err("there is no metaserver state to migrate".to_owned()),
        (_, []) => Ok(true),
        (from, to) if from == to => Ok(false),
        _ => Err("the destination already contains a different metaserver state, which was not \
                  overwritten; if you are sure that it is obsolete, remove it and retry"
            .to_owned()),
    }
}
