//! `MEMORY` and `OBJECT ENCODING`, which are derived from a key's type and size.

use bytes::Bytes;
use tandem_protocol::collections::ValueKind;
use tandem_protocol::message::KeyMetadata;

use super::key_command::{KeyCommand, KeyOp};
use super::parsed::{LocalCommand, ParsedCommand};
use super::reply_format::ReplyFormat;
use super::{ParseResult, help, is_keyword, number, syntax_error, unknown_subcommand};
use crate::commands::procedure::{ProcedureResult, StepExecutor};
use crate::resp::number::integer;
use crate::resp::reply::RespReply;

/// Redis's default thresholds for its compact encodings.
const EMBEDDED_BYTES_MAX: u64 = 44;
const LISTPACK_ENTRIES_MAX: u32 = 128;
const LISTPACK_BYTES_MAX: u64 = 8 << 10;

pub(super) fn memory(args: &[Bytes]) -> ParseResult {
    match &args[1..] {
        [arg, key, options @ ..] if is_keyword(arg, "usage") => {
            for option in options.chunks(2) {
                match option {
                    // The size is known without sampling.
                    [name, count] if is_keyword(name, "samples") && number(count)? >= 0 => {}
                    _ => return Err(syntax_error()),
                }
            }
            let format = ReplyFormat::Footprint(key.len() as u64);
            Ok(ParsedCommand::SingleKey(KeyCommand::new(key, KeyOp::Size, format)))
        }
        [arg] if is_keyword(arg, "purge") => Ok(ParsedCommand::Reply(RespReply::OK)),
        [arg] if is_keyword(arg, "stats") => {
            Ok(ParsedCommand::Local(LocalCommand::MemoryStats, Vec::new()))
        }
        [arg] if is_keyword(arg, "doctor") || is_keyword(arg, "malloc-stats") => {
            let text = "The data is on Tandem's servers. `tandem status` shows their usage.\n";
            Ok(ParsedCommand::Reply(RespReply::Verbatim { format: *b"txt", text: text.into() }))
        }
        [arg] if is_keyword(arg, "help") => Ok(ParsedCommand::Reply(help("MEMORY"))),
        _ => {
            let known = ["doctor", "malloc-stats", "purge", "stats", "usage"];
            Err(unknown_subcommand("memory", &args[1], &known))
        }
    }
}

pub(super) fn encoding(keys: &mut dyn StepExecutor, key: &Bytes) -> ProcedureResult {
    let Some(KeyMetadata { kind, length, bytes, .. }) = keys.stat(key)? else {
        return Ok(RespReply::Null);
    };
    Ok(RespReply::bulk(match kind {
        ValueKind::PagedString | ValueKind::MessagePart => "raw",
        ValueKind::String if bytes > EMBEDDED_BYTES_MAX => "raw",
        ValueKind::String => match keys.get(key)?.ok().flatten().and_then(|it| integer(&it)) {
            Some(_) => "int",
            None => "embstr",
        },
        ValueKind::Stream => "stream",
        ValueKind::List if bytes > LISTPACK_BYTES_MAX => "quicklist",
        ValueKind::Hash | ValueKind::Set if length > LISTPACK_ENTRIES_MAX => "hashtable",
        ValueKind::SortedSet if length > LISTPACK_ENTRIES_MAX => "skiplist",
        ValueKind::List | ValueKind::Hash | ValueKind::Set | ValueKind::SortedSet => "listpack",
    }))
}

#[cfg(test)]
mod tests {
    //! Goal: a tool that measures all keys does not make them recently used in a cache (rule 71).
    //! Method: the steps of `MEMORY USAGE`, and its replies to their results.

    use tandem_protocol::message::{Step, StepResult};

    use super::*;

    #[test]
    fn memory_usage_reads_only_metadata() {
        let command = memory(&["memory", "usage", "key"].map(Bytes::from)).expect("it is valid");
        assert!(command.consists_of_steps());
        assert_eq!(Vec::from_iter(command.steps()), [Step::stat("key".into())]);
        assert_eq!(command.reply(&mut [StepResult::Absent].into_iter()), RespReply::Null);
    }
}
