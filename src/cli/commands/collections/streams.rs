//! `tandem streams`: reads and changes a stream.

use std::ffi::OsString;

use tandem_protocol::collections::Operation;
use tandem_protocol::collections::stream::{
    NewEntryId, StreamId, StreamIdRange, StreamOperation, StreamTrim, TrimThreshold,
};

use super::{pairs, task};
use crate::command::{CliCommand, CommandSyntax, ValidatedTask};
use crate::parser::globals::GlobalOptions;

/// Read and change a stream.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(subcommand)]
    command: StreamSubcommand,
}

const EXAMPLES: &str = "\
Examples:
  tandem streams add demo/events kind login user ann
  tandem streams get demo/events --limit 10";

#[derive(Debug, clap::Subcommand)]
enum StreamSubcommand {
    /// Print entries, from the oldest to the newest.
    Get {
        /// Key of the stream.
        key: OsString,
        /// Start after this ID, where 5 means 5-0 [default: the start of the stream]
        #[arg(long, value_name = "ID", value_parser = id)]
        after: Option<StreamId>,
        /// Print at most N entries [default: no limit]
        #[arg(long, value_name = "N")]
        limit: Option<u64>,
    },
    /// Append an entry, and print its ID.
    Add {
        /// Key of the stream.
        key: OsString,
        /// Fields and their values, alternating.
        #[arg(required = true, value_name = "FIELD VALUE")]
        words: Vec<OsString>,
    },
    /// Delete the oldest entries, and print their number.
    Trim {
        /// Key of the stream.
        key: OsString,
        /// Number of entries to keep.
        length: u64,
    },
}

impl CliCommand for Args {
    const SYNTAX: CommandSyntax = super::SYNTAX;

    fn validate(self, _: &GlobalOptions) -> Result<ValidatedTask, String> {
        let (key, operation) = match self.command {
            StreamSubcommand::Get { key, after, limit } => {
                let ids = after.map_or(StreamIdRange::ALL, StreamIdRange::after);
                let count = limit.unwrap_or(u64::MAX);
                (key, StreamOperation::Range { ids, count, is_reversed: false })
            }
            StreamSubcommand::Add { key, words } => {
                let id = NewEntryId::Automatic { now: tandem_backup::now_ms() };
                let fields = pairs(words)?;
                (key, StreamOperation::Add { id, fields, creates_stream: true, trim: None })
            }
            StreamSubcommand::Trim { key, length } => {
                let threshold = TrimThreshold::MaxLen(length);
                let trim = StreamTrim { threshold, is_approximate: false, limit: u64::MAX };
                (key, StreamOperation::Trim(trim))
            }
        };
        task(key, Operation::Stream(operation))
    }
}

/// As in Redis, the sequence number defaults to 0.
fn id(text: &str) -> Result<StreamId, &'static str> {
    let (time, sequence) = text.split_once('-').unwrap_or((text, "0"));
    match (time.parse(), sequence.parse()) {
        (Ok(time), Ok(sequence)) => Ok(StreamId::new(time, sequence)),
        _ => Err("expected an ID such as 1700000000000-0"),
    }
}
