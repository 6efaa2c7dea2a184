//! What there is to restore: a backup, or what an archive says of a moment.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use super::super::Failure;
use super::archive::directory;
use super::archive::log::{self, Change, Logged};
use super::archive::segment::Segment;
use super::damaged;
use super::file::{Reader, Stored};
use super::manifest::{Manifest, SetFile};
use crate::protocol::types::{Key, KeySet, Record, Revision};

/// What is restored.
pub(super) struct Opened {
    /// The backup's.
    pub(super) folder: PathBuf,
    pub(super) manifest: Manifest,
    moment: Option<Moment>,
}

/// The changes after a backup, up to a moment.
struct Moment {
    at: u64,
    taken_ms: u64,
    changes: PathBuf,
    /// Where the changes of each key set stand.
    places: BTreeMap<KeySet, Vec<u64>>,
}

/// The moments of a segment that can be restored, and its changes.
pub(super) struct Span {
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) changes: u64,
}

impl Opened {
    /// Opens a backup; or an archive as it was at a moment, the newest one unless it is named.
    pub(super) fn new(folder: &Path, at: Option<u64>) -> Result<Opened, Failure> {
        let segments = segments(folder)?;
        if segments.is_empty() {
            let manifest = Manifest::load(folder)?;
            if at.is_some() {
                let folder = folder.display();
                let words = format!("{folder} is a backup of one moment: leave out --at");
                return Err(Failure::usage(words));
            }
            return Ok(Opened { folder: folder.to_owned(), manifest, moment: None });
        }
        let is_before =
            |it: &&Segment| it.taken_ms.is_some_and(|taken_ms| at.is_none_or(|at| taken_ms <= at));
        let segment = segments.iter().rfind(is_before).ok_or_else(|| missing(&segments, at))?;
        let Some(taken_ms) = segment.taken_ms else { return Err(missing(&segments, at)) };
        let (span, places) = read(segment, taken_ms)?;
        let at = at.unwrap_or(span.to);
        if at > span.to {
            return Err(missing(&segments, Some(at)));
        }
        let changes = segment.log();
        let moment = Some(Moment { at, taken_ms, changes, places });
        let folder = segment.backup();
        Ok(Opened { manifest: Manifest::load(&folder)?, folder, moment })
    }

    /// The moment, for people; none for a backup.
    pub(super) fn at(&self) -> Option<String> {
        self.moment.as_ref().map(|it| shown(it.at))
    }

    /// What a key set was.
    pub(super) fn source(&self, file: &SetFile) -> Result<Source<'_>, Failure> {
        let set = KeySet(file.set);
        let base = Reader::open(file.path(&self.folder), set)?;
        let later = match &self.moment {
            None => None,
            Some(moment) => Some(Later {
                moment,
                log: log::Reader::open(&moment.changes)?,
                places: moment.places.get(&set).map(Vec::as_slice).unwrap_or_default().iter(),
                base: file.revision(),
                lifetimes: Vec::new(),
                is_over: false,
            }),
        };
        Ok(Source { base: Some(base), later, end: file.revision() })
    }
}

/// The pieces of a key set, the last of which is its end.
pub(super) struct Source<'a> {
    base: Option<Reader>,
    later: Option<Later<'a>>,
    end: Revision,
}

impl Source<'_> {
    /// The next piece, and its length in the backup's file.
    pub(super) fn next(&mut self) -> Result<(Stored, u64), Failure> {
        if let Some(base) = &mut self.base {
            let (piece, bytes) = base.next()?;
            match (piece, &self.later) {
                (Stored::End { .. }, Some(_)) => self.base = None,
                (Stored::Lifetimes(lifetimes), Some(later)) => {
                    let passed = later.moment.at.saturating_sub(later.moment.taken_ms);
                    let left = |(key, left): (Key, u64)| (key, left.saturating_sub(passed).max(1));
                    let lifetimes = lifetimes.into_iter().map(left).collect();
                    return Ok((Stored::Lifetimes(lifetimes), bytes));
                }
                (piece, _) => return Ok((piece, bytes)),
            }
        }
        let later = self.later.as_mut().map(Later::next).transpose()?.flatten();
        Ok((later.unwrap_or(Stored::End { revision: self.end }), 0))
    }
}

/// The changes of a key set after its backup.
struct Later<'a> {
    moment: &'a Moment,
    log: log::Reader,
    places: std::slice::Iter<'a, u64>,
    /// The backup has all changes up to here.
    base: Revision,
    /// Those of the changes that were told last.
    lifetimes: Vec<(Key, u64)>,
    is_over: bool,
}

impl Later<'_> {
    fn next(&mut self) -> Result<Option<Stored>, Failure> {
        if !self.lifetimes.is_empty() {
            return Ok(Some(Stored::Lifetimes(std::mem::take(&mut self.lifetimes))));
        }
        while let Some(&place) = self.places.next().filter(|_| !self.is_over) {
            let Logged::Changes { changes, .. } = self.log.at(place)? else { continue };
            // What is restored is a part of the history from its begin on, without a gap.
            let count = changes.iter().take_while(|it| it.at <= self.moment.at).count();
            self.is_over = count < changes.len();
            let changes = changes.into_iter().take(count);
            // A piece names each key once.
            let newest: BTreeMap<Key, Change> = changes
                .filter(|it| it.revision > self.base)
                .map(|it| (it.key.clone(), it))
                .collect();
            if newest.is_empty() {
                continue;
            }
            let (mut records, mut deleted) = (Vec::new(), Vec::new());
            for Change { key, value, revision, at, lifetime_ms } in newest.into_values() {
                let Some(value) = value else {
                    deleted.push(key);
                    continue;
                };
                if let Some(lifetime) = lifetime_ms {
                    let left = (at + lifetime).saturating_sub(self.moment.at).max(1);
                    self.lifetimes.push((key.clone(), left));
                }
                records.push(Record { key, value, revision });
            }
            return Ok(Some(Stored::Changes { records, deleted }));
        }
        Ok(None)
    }
}

/// The segments of an archive; none if the folder is something else.
pub(super) fn segments(folder: &Path) -> Result<Vec<Segment>, Failure> {
    Ok(directory::segments(folder)?.unwrap_or_default())
}

/// The moments that can be restored, and where the changes of each key set stand.
fn read(segment: &Segment, taken_ms: u64) -> Result<(Span, BTreeMap<KeySet, Vec<u64>>), Failure> {
    let mut reader = log::Reader::open(&segment.log())?;
    let mut places: BTreeMap<KeySet, Vec<u64>> = BTreeMap::new();
    let mut span = Span { from: taken_ms, to: taken_ms, changes: 0 };
    let mut changes_so_far = 0;
    loop {
        let place = reader.place();
        match reader.next() {
            Some(Logged::Changes { set, changes }) => {
                places.entry(set).or_default().push(place);
                changes_so_far += changes.len() as u64;
            }
            Some(Logged::Complete { at, .. }) => {
                (span.to, span.changes) = (span.to.max(at), changes_so_far);
            }
            None => return Ok((span, places)),
        }
    }
}

/// What each segment can restore.
pub(super) fn spans(segments: &[Segment]) -> Result<Vec<Span>, Failure> {
    let based = segments.iter().filter_map(|it| Some((it, it.taken_ms?)));
    based.map(|(segment, taken_ms)| Ok(read(segment, taken_ms)?.0)).collect()
}

fn missing(segments: &[Segment], at: Option<u64>) -> Failure {
    let Some(at) = at else {
        return damaged("the archive's first backup is not finished yet".to_owned());
    };
    let spans = match spans(segments) {
        Ok(spans) => spans,
        Err(failure) => return failure,
    };
    let known = spans.iter().map(|it| format!("{} to {}", shown(it.from), shown(it.to)));
    let known = known.collect::<Vec<_>>().join(", ");
    let known = if known.is_empty() { "nothing yet".to_owned() } else { known };
    Failure::usage(format!("the archive does not know {}; it has {known}", shown(at)))
}

/// A moment as people read it, in UTC.
pub(super) fn shown(ms: u64) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms)).to_string()
}
