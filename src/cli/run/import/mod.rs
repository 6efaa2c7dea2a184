//! `import`: stores many keys, many at a time, and counts what became of each.
//!
//! ```text
//!   folder --files---------------------------------+
//!                               +--csv--+          |
//!   text ----decoding--scanner--+-------+--table---+--> flight --> tally
//!                               +--json------------+
//! ```
//!
//! Every format is streamed: memory use depends on the longest record, not on the file.

mod csv;
mod decoding;
mod files;
mod flight;
mod header;
mod item;
mod json;
mod records;
mod scanner;
mod signature;
mod table;
#[cfg(test)]
mod tests;
mod ttl;

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use encoding_rs::Encoding;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use self::decoding::Text;
use self::flight::{Flight, Tally, tell};
use self::item::{Item, Items, Record};
use self::records::Reading;
pub(super) use self::records::is_ambiguous;
use tandem_protocol::limits::Limits;
use tandem_server::Exit;
use tandem_server::Format;

use super::{Context, Failure, exit_of, report};

/// The most characters that a byte takes in a text: `\u0000` in JSON.
const CHARACTERS_MAX: usize = 6;

/// What a line may have beside its key and value.
const LINE_BYTES: usize = 1 << 10;

/// Between two drawings of a bar that nothing moves.
const TICK: Duration = Duration::from_millis(200);

/// How the lines of a text are written.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Layout {
    /// As the first line shows: a key, a tab and a value, or JSON.
    Recognised,
    /// The columns of a spreadsheet, and what separates them, if it is known.
    Cells(Option<u8>),
    /// A key, a tab and a value, whatever bytes they are.
    Verbatim,
}

/// What to do with a key that has an etcd lease or a Consul session, whose TTL is not exported.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Leased {
    /// Report the key as not stored. As a permanent key, a lock would be held forever.
    #[default]
    Refuse,
    Skip,
    /// Store the key without a TTL.
    Keep,
    /// Store the key with this TTL.
    Expire(Duration),
}

/// What to store, and how.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Import {
    /// A folder or a text; - is standard input.
    pub path: PathBuf,
    /// Put before every key.
    pub prefix: Bytes,
    pub outstanding: usize,
    pub layout: Layout,
    pub encoding: Option<&'static Encoding>,
    pub leased: Leased,
}

pub(super) fn run(context: &Context, import: &Import) -> Result<Exit, Failure> {
    let progress = ProgressBar::no_length();
    let limits = &context.limits;
    let items = open(import, limits, &progress)
        .map_err(|words| Failure::usage(format!("cannot import {}: {words}", name(import))))?;
    progress.enable_steady_tick(TICK);
    let session = context.client.session().with_timeout(context.timeout);
    let mut flight = Flight::new(session, import.outstanding, context.timeout, &progress);
    let mut stopped = None;
    for item in items {
        match item {
            Ok(Item::Record(record)) => {
                let key = [&import.prefix[..], &record.key].concat().into();
                flight.put(Record { key, ..record });
            }
            Ok(Item::Note(words)) => tell(&progress, &words),
            Ok(Item::Missing(words)) => flight.tally.miss(&progress, &words),
            Err(words) => {
                stopped = Some((Exit::Usage, format!("{words} ({})", name(import))));
                break;
            }
        }
        if flight.is_hopeless() {
            let words = "the cluster is not accepting writes".to_owned();
            stopped = Some((Exit::Unavailable, words));
            break;
        }
    }
    let tally = flight.finish();
    progress.finish_and_clear();
    summarise(context, &tally, stopped.as_ref().map(|(_, words)| &words[..]))?;
    let exit = tally.exit.unwrap_or(Exit::Done);
    match stopped {
        Some((reason, words)) => Err(Failure {
            exit: if exit == Exit::Unknown { exit } else { reason },
            words: format!("the import stopped early: {words}"),
        }),
        None => Ok(exit),
    }
}

fn summarise(context: &Context, tally: &Tally, stopped: Option<&str>) -> io::Result<()> {
    let Tally { done, not_done, unknown, .. } = tally;
    let keys = if *done == 1 { "key" } else { "keys" };
    match (context.format, stopped) {
        (Format::Json, None) => {
            report::print(&json!({ "done": done, "not_done": not_done, "unknown": unknown }))
        }
        (Format::Json, Some(stopped)) => report::print(&json!({
            "done": done, "not_done": not_done, "unknown": unknown, "stopped": stopped,
        })),
        (Format::People, None) if not_done + unknown == 0 => {
            report::line(format_args!("{done} {keys} stored"))
        }
        (Format::People, Some(_)) if not_done + unknown == 0 => {
            report::line(format_args!("{done} {keys} stored; the import is incomplete"))
        }
        (Format::People, _) => report::line(format_args!(
            "{done} {keys} stored, {not_done} failed, {unknown} unknown; it is safe to repeat the \
             import"
        )),
    }
}

fn name(import: &Import) -> String {
    if is_standard(&import.path) {
        return "standard input".to_owned();
    }
    import.path.display().to_string()
}

fn is_standard(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Everything that there is to store. `progress` is moved along with it.
fn open<'a>(
    import: &'a Import,
    limits: &Limits,
    progress: &ProgressBar,
) -> Result<Items<'a>, String> {
    let value_max = limits.value_bytes_max as usize;
    let length_max = CHARACTERS_MAX * (limits.key_bytes_max as usize + value_max) + LINE_BYTES;
    let path = &import.path;
    let mut layout = import.layout;
    let (from, length): (Box<dyn Read>, Option<u64>) = if is_standard(path) {
        (Box::new(io::stdin()), None)
    } else {
        let metadata = path.metadata().map_err(|error| error.to_string())?;
        if metadata.is_dir() {
            files::refuse_redis(path)?;
            style(progress, "{spinner} {msg} keys stored, {elapsed}");
            return Ok(files::with_redis_warning(files::items(path, value_max)));
        }
        let is_sheet = path.extension().is_some_and(|it| it.eq_ignore_ascii_case("csv"));
        if is_sheet && layout == Layout::Recognised {
            layout = Layout::Cells(None);
        }
        let file = File::open(path).map_err(|error| error.to_string())?;
        (Box::new(file), metadata.is_file().then_some(metadata.len()))
    };
    match length {
        Some(length) => {
            progress.set_length(length);
            style(progress, "{bar:30} {bytes}/{total_bytes}, {msg} keys stored, {eta} left");
        }
        None => style(progress, "{spinner} {msg} keys stored, {bytes}, {elapsed}"),
    }
    let text = Text::raw(progress.wrap_read(from));
    signature::refuse_database(&text.head)?;
    let Import { encoding, leased, .. } = *import;
    records::items(text, Reading { layout, encoding, leased, length_max })
}

fn style(progress: &ProgressBar, template: &str) {
    // A bar of another look is better than none.
    if let Ok(style) = ProgressStyle::with_template(template) {
        progress.set_style(style);
    }
}

/// The keys and values of a text of lines, up to the first that cannot be taken, whose error names
/// it.
pub fn records(
    text: &[u8],
    layout: Layout,
) -> impl Iterator<Item = Result<(Bytes, Bytes), String>> {
    let length_max = text.len() + LINE_BYTES;
    let reading = Reading { layout, encoding: None, leased: Leased::Keep, length_max };
    let items = records::items(Text::raw(text), reading);
    let items = items.unwrap_or_else(|words| Box::new(std::iter::once(Err(words))));
    items.filter_map(|item| match item {
        Ok(Item::Record(Record { key, value, .. })) => Some(Ok((key, value))),
        Ok(Item::Note(_) | Item::Missing(_)) => None,
        Err(words) => Some(Err(words)),
    })
}
