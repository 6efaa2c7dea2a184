//! `admin meta migrate`: moves the metaserver's state from its file to etcd, or back.
//!
//! The rows are durable at their new place before those at the old one are put aside. If the same
//! rows are at both places, an earlier move was interrupted, and is finished.

use std::path::PathBuf;

use serde_json::json;
use tandem_config::ClusterConfig;
use tandem_disk::journal::Journal;
use tandem_disk::rows::MetaStore;
use tandem_protocol::records::MetaRecord;
use tandem_server::Exit;
use tandem_server::Format;
use tandem_server::etcd::{ElectionStatus, EtcdRows};
use tandem_server::meta::own_name;
use tandem_server::process::StateDir;

use super::{Failure, print_alone};
use crate::run::report::counted;

/// Looks at another metaserver before it counts as running: one that ended lately has a lease for
/// some seconds.
const LOOKS_MAX: u32 = 60;

pub(super) fn run(
    config: &ClusterConfig,
    to_etcd: bool,
    state: Option<PathBuf>,
    format: Format,
) -> Result<Exit, Failure> {
    let refused = |words: String| Failure { exit: Exit::Refused, words };
    let folder = state.unwrap_or_else(|| config.meta().state.clone());
    if config.etcd().is_none() {
        let path = config.path().display();
        return Err(Failure::usage(format!("{path} has no [etcd] section; add one first")));
    }
    if to_etcd && !Journal::is_in(&folder) {
        let words = format!("{} contains no metaserver state", folder.display());
        return Err(refused(format!("{words}; specify the state directory with --state")));
    }
    let state = StateDir::lock(&folder).map_err(|error| refused(error.to_string()))?;
    let opened = Journal::open(state.path());
    let (mut journal, in_file) = opened.map_err(|error| refused(error.to_string()))?;
    let (mut looks, mut active) = (0, String::new());
    let wait = |news| {
        match news {
            ElectionStatus::Active(name) => active = name,
            ElectionStatus::Error(error) => active = error.to_string(),
            ElectionStatus::Waiting => {}
        }
        looks += 1;
        looks < LOOKS_MAX
    };
    let opened = EtcdRows::open(config, &own_name(config), wait);
    let mut rows = opened.map_err(|error| match active.as_str() {
        "" => refused(error.to_string()),
        active => refused(format!("stop all metaservers first: {active}")),
    })?;
    let in_etcd = rows.records();
    let (from, to) = if to_etcd { (&in_file, &in_etcd) } else { (&in_etcd, &in_file) };
    let judged = judge(from, to);
    let moved = judged.and_then(|is_new| {
        let words = |error: tandem_disk::journal::JournalError| error.to_string();
        match (to_etcd, is_new) {
            (true, true) => rows.commit(from).map_err(words)?,
            (false, true) => journal.commit(from).map_err(words)?,
            (_, false) => {}
        }
        if to_etcd {
            return journal.put_aside().map_err(words);
        }
        rows.clear().and_then(|()| journal.forget_aside()).map_err(words)
    });
    rows.term().resign();
    moved.map_err(refused)?;
    let (count, place) = (from.len(), if to_etcd { "etcd" } else { "file" });
    let told = match format {
        Format::Json => format!("{}\n", json!({ "moved": count, "to": place })),
        Format::People => format!(
            "migrated {rows} to {place}; set store = \"{place}\" in the [meta] section of {}, \
             then start the metaserver\n",
            config.path().display(),
            rows = counted(count, "row")
        ),
    };
    Ok(print_alone(told.as_bytes()))
}

/// Whether rows are to be written; false if they are there already.
fn judge(from: &[MetaRecord], to: &[MetaRecord]) -> Result<bool, String> {
    match (from, to) {
        ([], _) => Err("there is no metaserver state to migrate".to_owned()),
        (_, []) => Ok(true),
        (from, to) if from == to => Ok(false),
        _ => Err("the destination already contains a different metaserver state, which was not \
                  overwritten; if you are sure that it is obsolete, remove it and retry"
            .to_owned()),
    }
}
