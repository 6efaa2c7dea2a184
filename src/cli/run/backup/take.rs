//! `admin backup`: reads every key set as it is at one revision, and writes it to a directory.

use std::io;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;

use indicatif::ProgressBar;
use serde_json::json;
use tandem_client::{Error, Piece, Session, block_on};
use tandem_protocol::message::Lifetimes;
use tandem_protocol::types::KeySet;
use tandem_server::Exit;
use tandem_server::Format;
use tandem_server::process::inherited;

use super::super::{Context, Failure, report};
use super::file::{Stored, Writer};
use super::manifest::{Manifest, SetFile, path_of};
use super::{bar, lifetimes, now_ms, tell, threads_beside_others};
use crate::run::report::counted;

const BAR: &str = "{bar:40} {pos}/{len} key sets, {msg}, {eta} left";

pub(in super::super) fn run(context: &Context, folder: &Path) -> Result<Exit, Failure> {
    let begun = now_ms();
    let manifest = take(context, folder, &AtomicBool::new(false))?;
    block_on(tell(context.client.clone(), begun));
    let (bytes, key_sets) = (manifest.bytes(), manifest.key_sets);
    match context.format {
        Format::Json => report::print(&json!({ "key_sets": key_sets, "bytes": bytes }))?,
        Format::People => report::line(format_args!(
            "backed up {key_sets} ({bytes}) to {}; check the backup with `tandem admin \
             verify-backup`",
            folder.display(),
            key_sets = counted(key_sets, "key set"),
            bytes = counted(bytes, "byte")
        ))?,
    }
    Ok(Exit::Done)
}

/// Takes a backup, unless it is `over` before.
pub(super) fn take(
    context: &Context,
    folder: &Path,
    over: &AtomicBool,
) -> Result<Manifest, Failure> {
    let session = context.client.session().with_timeout(context.timeout);
    let count = block_on(session.key_sets())?;
    let view = block_on(context.client.view(context.timeout));
    let cluster = view.map_err(|words| Failure { exit: Exit::Unavailable, words })?.cluster;
    inherited::keep_private();
    make_room(folder)?;
    let progress = bar(BAR, u64::from(count));
    let next = AtomicU32::new(0);
    let taken = Mutex::new(Ok(Vec::new()));
    thread::scope(|scope| {
        for _ in 0..threads_beside_others(&context.limits) {
            scope.spawn(|| {
                take_some((context, &session, over), folder, count, (&next, &taken), &progress);
            });
        }
    });
    progress.finish_and_clear();
    let sets: Vec<SetFile> = taken.into_inner().unwrap_or_else(|poison| poison.into_inner())?;
    let manifest = Manifest::new(cluster.to_string(), sets);
    manifest.store(folder).map_err(|error| unwritable(folder, &error))?;
    Ok(manifest)
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    Failure::usage(format!("cannot write {}: {error}", path.display()))
}

/// A backup has a directory of its own.
fn make_room(folder: &Path) -> Result<(), Failure> {
    std::fs::create_dir_all(folder).map_err(|error| unwritable(folder, &error))?;
    let mut there = std::fs::read_dir(folder).map_err(|error| unwritable(folder, &error))?;
    // The root of a disk has this one, and only its administrator reads it.
    if !there.all(|entry| entry.is_ok_and(|it| it.file_name() == "lost+found")) {
        let folder = folder.display();
        let words =
            format!("{folder} is not empty; specify a new or empty directory for the backup");
        return Err(Failure::usage(words));
    }
    Ok(())
}

type Taken = Mutex<Result<Vec<SetFile>, Failure>>;

/// Takes key sets until none is left, or one failed.
fn take_some(
    (context, session, over): (&Context, &Session, &AtomicBool),
    folder: &Path,
    count: u16,
    (next, taken): (&AtomicU32, &Taken),
    progress: &ProgressBar,
) {
    loop {
        let set = next.fetch_add(1, Ordering::Relaxed);
        let Some(set) = u16::try_from(set).ok().filter(|&set| set < count) else { return };
        let outcome = take_set((context, session, over), folder, KeySet(set));
        let mut taken = taken.lock().unwrap_or_else(|poison| poison.into_inner());
        match (&mut *taken, outcome) {
            (Err(_), _) => return,
            (Ok(sets), Ok(file)) => {
                sets.push(file);
                progress.inc(1);
                let bytes: u64 = sets.iter().map(|it| it.bytes).sum();
                progress.set_message(format!("{} MiB", bytes >> 20));
            }
            (failed, Err(failure)) => *failed = Err(failure),
        }
    }
}

fn take_set(
    (context, session, over): (&Context, &Session, &AtomicBool),
    folder: &Path,
    set: KeySet,
) -> Result<SetFile, Failure> {
    let path = path_of(folder, set);
    let failed = |error: io::Error| unwritable(&path, &error);
    let mut writer = Writer::create(&path, set).map_err(failed)?;
    let mut snapshot = session.snapshot(set);
    let mut ttls: Option<Lifetimes> = None;
    loop {
        if over.load(Ordering::Relaxed) {
            let words = "it was interrupted".to_owned();
            return Err(Failure { exit: Exit::Unavailable, words });
        }
        let written = match block_on(snapshot.next()).map_err(|error| unreadable(set, error))? {
            Piece::Records(records) => writer.write(&Stored::Records(records)),
            Piece::Changes { records, deleted } => {
                writer.write(&Stored::Changes { records, deleted })
            }
            Piece::Again => writer.begin_again(),
            Piece::End(revision) => {
                let listed = match ttls.take().filter(|it| it.as_of == revision) {
                    Some(listed) => listed,
                    None => lifetimes::list(&context.client, set, revision, context.timeout)?,
                };
                if listed.as_of == revision {
                    let bytes = writer.end(revision, listed.keys).map_err(failed)?;
                    return Ok(SetFile::new(set, revision, bytes));
                }
                snapshot.advance_to(listed.as_of);
                ttls = Some(listed);
                continue;
            }
        };
        written.map_err(failed)?;
    }
}

fn unreadable(set: KeySet, error: Error) -> Failure {
    let is_behind = matches!(error, Error::Rejected { .. });
    let Failure { exit, words } = error.into();
    let cause = match is_behind {
        true => {
            "the key set changes faster than this machine can read it; retry under less load, or \
             from a machine closer to the servers"
        }
        false => &words,
    };
    Failure { exit, words: format!("cannot back up key set {set}: {cause}") }
}
