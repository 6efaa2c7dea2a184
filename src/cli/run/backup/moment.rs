//! The source of a restore: a backup, or an archive at a moment.
//!
//! At a moment, a key set is its base backup plus a prefix of the later changes. The prefix ends
//! before the first transaction that has a change after the moment, so it has no gap and no partial
//! transaction, even if commit times are not monotonic.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use tandem_client::WatchPosition;
use tandem_protocol::types::{Key, KeySet, Record, Revision};
use tandem_server::say;

use super::super::Failure;
use super::archive::directory;
use super::archive::log::{self, Change, Logged};
use super::archive::segment::Segment;
use super::archive::survey::{self, Survey};
use super::damaged;
use super::file::{Reader, Stored};
use super::manifest::{Manifest, SetFile};

/// The last millisecond of the year 9999, after which RFC 3339 has no times.
const SHOWN_MS_MAX: u64 = 253_402_300_799_999;

/// What is restored.
pub(super) struct Opened {
    /// The directory of the backup, or of the base backup.
    pub(super) folder: PathBuf,
    pub(super) manifest: Manifest,
    /// The newest known revision of each key set in the manifest's cluster.
    pub(super) newest: Vec<Revision>,
    /// The highest loss epoch in the backup, or in any segment of the archive.
    pub(super) loss_epoch_max: u32,
    moment: Option<Moment>,
}

/// The changes after a base backup, up to a moment.
struct Moment {
    at: u64,
    /// When the base backup ended.
    taken_ms: u64,
    log: PathBuf,
    sets: BTreeMap<KeySet, Prefix>,
    /// Keeps a running archiver from deleting the segment.
    _pin: Option<std::fs::File>,
}

/// The changes of one key set that are restored.
#[derive(Default)]
struct Prefix {
    /// The offsets of their records in the log.
    offsets: Vec<u64>,
    /// The first revision that is not restored.
    end: Option<Revision>,
}

impl Prefix {
    fn end_before(&mut self, revision: Revision) {
        self.end = Some(self.end.map_or(revision, |end| end.min(revision)));
    }
}

impl Opened {
    /// Opens a backup, or an archive at a moment: by default the newest one. Prints warnings.
    pub(super) fn new(folder: &Path, at: Option<u64>) -> Result<Opened, Failure> {
        Opened::with_warnings(folder, at, &mut |warning| say(format_args!("tandem: {warning}")))
    }

    pub(super) fn with_warnings(
        folder: &Path,
        at: Option<u64>,
        warn: &mut dyn FnMut(String),
    ) -> Result<Opened, Failure> {
        let Some(segments) = directory::segments(folder)? else {
            let manifest = Manifest::load(folder)?;
            if at.is_some() {
                let folder = folder.display();
                let words = format!(
                    "{folder} is a backup, not an archive; --at (point-in-time recovery) needs an \
                     archive"
                );
                return Err(Failure::usage(words));
            }
            return Ok(Opened::of(folder.to_owned(), manifest, None));
        };
        let survey = match at {
            Some(at) => containing(&segments, at)?,
            None => newest(&segments)?,
        };
        survey.problem().into_iter().for_each(&mut *warn);
        let (Some(manifest), Some(moments), Some(checkpoint)) =
            (survey.manifest, survey.moments, survey.checkpoint)
        else {
            return Err(no_moment());
        };
        if at.is_none()
            && let Some(other) =
                segments.iter().filter_map(Segment::cluster).rfind(|it| *it != manifest.cluster)
        {
            warn(format!(
                "restoring the latest recovery point, which belongs to cluster {}; the archive \
                 also contains cluster {other}. List the recovery points with `tandem admin \
                 verify-backup`, and choose one with --at",
                manifest.cluster
            ));
        }
        let mut moment = Moment {
            at: at.unwrap_or(moments.to),
            taken_ms: moments.from,
            log: survey.segment.log(),
            sets: BTreeMap::new(),
            _pin: survey.segment.pin(),
        };
        let is_last = |complete_ms: u64, offset: u64| match at {
            Some(at) => complete_ms >= at,
            None => offset >= checkpoint.offsets.end,
        };
        moment.find_prefixes(&manifest, is_last).map_err(damaged)?;
        let mut opened = Opened::of(survey.segment.backup(), manifest, Some(moment));
        let position: WatchPosition = checkpoint.position.parse().unwrap_or_default();
        for (newest, logged) in opened.newest.iter_mut().zip(position.key_sets().values()) {
            *newest = logged.revision().max(*newest);
        }
        // Later segments can be of a cluster that was itself restored from this archive.
        let manifests = segments.iter().filter_map(|it| Manifest::load(&it.backup()).ok());
        let loss_epochs = manifests.flat_map(|it| it.sets).map(|it| it.loss_epoch);
        opened.loss_epoch_max = loss_epochs.fold(opened.loss_epoch_max, u32::max);
        Ok(opened)
    }

    fn of(folder: PathBuf, manifest: Manifest, moment: Option<Moment>) -> Opened {
        let newest = manifest.sets.iter().map(SetFile::revision).collect();
        let loss_epoch_max = manifest.sets.iter().map(|it| it.loss_epoch).max().unwrap_or(0);
        Opened { folder, manifest, newest, loss_epoch_max, moment }
    }

    /// The moment in RFC 3339; none for a backup.
    pub(super) fn at(&self) -> Option<String> {
        self.moment.as_ref().map(|it| shown(it.at))
    }

    /// The content of a key set.
    pub(super) fn source(&self, file: &SetFile) -> Result<Source<'_>, Failure> {
        let set = KeySet(file.set);
        let base = Reader::open(file.path(&self.folder), set)?;
        let later = match &self.moment {
            None => None,
            Some(moment) => {
                let prefix = moment.sets.get(&set);
                Some(Later {
                    moment,
                    log: log::Reader::open(&moment.log).map_err(damaged)?,
                    offsets: prefix.map(|it| it.offsets.as_slice()).unwrap_or_default().iter(),
                    base: file.revision(),
                    end: prefix.and_then(|it| it.end),
                    last: file.revision(),
                    ttls: Vec::new(),
                })
            }
        };
        Ok(Source { base: Some(base), later, end: file.revision() })
    }
}

impl Moment {
    /// Reads the log up to the checkpoint for whose time and end offset `is_last` holds. Whatever
    /// follows that checkpoint was committed after the moment.
    fn find_prefixes(
        &mut self,
        manifest: &Manifest,
        is_last: impl Fn(u64, u64) -> bool,
    ) -> Result<(), String> {
        let mut reader = log::Reader::open(&self.log)?;
        let mut latest: Option<(KeySet, Change)> = None;
        loop {
            let offset = reader.offset();
            match reader.read_at(offset)? {
                Logged::Changes { set, mut changes } => {
                    let Some(base) = manifest.sets.get(usize::from(set.0)) else {
                        let path = self.log.display();
                        return Err(format!(
                            "{path} contains changes from a cluster with more key sets"
                        ));
                    };
                    changes.retain(|it| is_after(it, base.revision()));
                    let prefix = self.sets.entry(set).or_default();
                    if prefix.end.is_none() && !changes.is_empty() {
                        prefix.offsets.push(offset);
                    }
                    if let Some(late) = changes.iter().find(|it| it.at > self.at) {
                        prefix.end_before(late.revision);
                    }
                    latest = changes.pop().map(|it| (set, it));
                }
                Logged::Complete { at, .. } if is_last(at, reader.offset()) => {
                    // Format 1 has checkpoints inside transactions that are not before their time.
                    if let Some((set, change)) = latest.filter(|(_, it)| it.at >= at) {
                        self.sets.entry(set).or_default().end_before(change.revision);
                    }
                    return Ok(());
                }
                Logged::Complete { .. } => {}
            }
        }
    }

    /// The rest at this moment of a TTL that was `ttl_ms` at `since_ms`; none if it has expired.
    fn remaining(&self, ttl_ms: u64, since_ms: u64) -> Option<u64> {
        ttl_ms.checked_sub(self.at.saturating_sub(since_ms)).filter(|&left| left > 0)
    }
}

/// The pieces of a key set, the last of which is its end. A key that has expired is deleted.
pub(super) struct Source<'a> {
    base: Option<Reader>,
    later: Option<Later<'a>>,
    end: Revision,
}

impl Source<'_> {
    /// The next piece, and its length in the backup's file.
    pub(super) fn next(&mut self) -> Result<(Stored, u64), Failure> {
        if let Some(later) = self.later.as_mut().filter(|it| !it.ttls.is_empty()) {
            return Ok((Stored::Lifetimes(std::mem::take(&mut later.ttls)), 0));
        }
        if let Some(base) = &mut self.base {
            let (piece, bytes) = base.next()?;
            match (piece, &mut self.later) {
                (Stored::End { .. }, Some(_)) => self.base = None,
                (Stored::Lifetimes(ttls), Some(later)) => return Ok((later.age(ttls), bytes)),
                (piece, _) => return Ok((piece, bytes)),
            }
        }
        let Some(later) = &mut self.later else {
            return Ok((Stored::End { revision: self.end }, 0));
        };
        Ok((later.next()?.unwrap_or(Stored::End { revision: later.last }), 0))
    }
}

/// The changes of a key set after its base backup.
struct Later<'a> {
    moment: &'a Moment,
    log: log::Reader,
    offsets: std::slice::Iter<'a, u64>,
    /// The base backup has all changes up to this revision.
    base: Revision,
    /// The first revision that is not restored.
    end: Option<Revision>,
    /// The highest revision so far.
    last: Revision,
    /// The remaining TTLs of the keys in the previous piece. They are the next piece.
    ttls: Vec<(Key, u64)>,
}

impl Later<'_> {
    /// Takes the TTLs of the base backup, and returns the deletes of the keys that have expired.
    fn age(&mut self, ttls: Vec<(Key, u64)>) -> Stored {
        let mut deleted = Vec::new();
        for (key, ttl_ms) in ttls {
            match self.moment.remaining(ttl_ms, self.moment.taken_ms) {
                Some(left) => self.ttls.push((key, left)),
                None => deleted.push(key),
            }
        }
        Stored::Changes { records: Vec::new(), deleted }
    }

    fn next(&mut self) -> Result<Option<Stored>, Failure> {
        let Some(&offset) = self.offsets.next() else { return Ok(None) };
        let Logged::Changes { changes, .. } = self.log.read_at(offset).map_err(damaged)? else {
            return Err(damaged(format!(
                "{} changed while it was read",
                self.moment.log.display()
            )));
        };
        // A piece has each key once.
        let newest: BTreeMap<Key, Change> = changes
            .into_iter()
            .filter(|it| is_after(it, self.base) && self.end.is_none_or(|end| it.revision < end))
            .map(|it| (it.key.clone(), it))
            .collect();
        let (mut records, mut deleted) = (Vec::new(), Vec::new());
        for Change { key, value, revision, at, lifetime_ms } in newest.into_values() {
            self.last = self.last.max(revision);
            match (value, lifetime_ms.map(|ttl_ms| self.moment.remaining(ttl_ms, at))) {
                (None, _) | (_, Some(None)) => deleted.push(key),
                (Some(value), left) => {
                    self.ttls.extend(left.flatten().map(|left| (key.clone(), left)));
                    records.push(Record { key, value, revision });
                }
            }
        }
        Ok(Some(Stored::Changes { records, deleted }))
    }
}

/// Whether a logged change is a write after the revision `base`. During a rolling upgrade, an
/// earlier archiver may have logged the no-op entries of any key set, whose key is empty.
fn is_after(change: &Change, base: Revision) -> bool {
    change.revision > base && !change.key.is_empty()
}

/// The newest segment. If it is damaged, the newest moment is lost, and the user has to choose.
fn newest(segments: &[Segment]) -> Result<Survey<'_>, Failure> {
    let mut surveys = survey::all(segments).rev();
    let newest = surveys.next().ok_or_else(no_moment)?;
    let Some(problem) = newest.problem().filter(|_| newest.is_damaged()) else { return Ok(newest) };
    let remedy = match newest.moments.or_else(|| surveys.find_map(|it| it.moments)) {
        Some(moments) => format!("; restore to an earlier time with --at {}", shown(moments.to)),
        None => String::new(),
    };
    Err(damaged(format!("the archive is damaged: {problem}{remedy}")))
}

/// The newest segment that can restore `at`.
fn containing(segments: &[Segment], at: u64) -> Result<Survey<'_>, Failure> {
    let candidates = segments.iter().rev().filter(|it| it.taken_ms.is_some_and(|from| from <= at));
    let contains = |it: &Survey<'_>| it.moments.is_some_and(|it| at <= it.to);
    if let Some(found) = candidates.map(Survey::of).find(contains) {
        return Ok(found);
    }
    let (mut ranges, mut damage) = (Vec::new(), String::new());
    for survey in survey::all(segments) {
        ranges.extend(survey.moments.map(|it| format!("{} to {}", shown(it.from), shown(it.to))));
        if let Some(problem) = survey.problem().filter(|_| survey.is_damaged()) {
            damage.push_str(&format!("; the archive is damaged: {problem}"));
        }
    }
    let ranges =
        if ranges.is_empty() { "no recovery points".to_owned() } else { ranges.join(", ") };
    let words = format!("the archive does not cover {}; it has {ranges}{damage}", shown(at));
    Err(if damage.is_empty() { Failure::usage(words) } else { damaged(words) })
}

pub(super) fn no_moment() -> Failure {
    damaged("the archive has no recovery point: its first base backup is incomplete".to_owned())
}

/// A Unix time in milliseconds as RFC 3339, in UTC.
pub(super) fn shown(ms: u64) -> String {
    let since = Duration::from_millis(ms.min(SHOWN_MS_MAX));
    humantime::format_rfc3339_millis(UNIX_EPOCH + since).to_string()
}
