//! Prints the reply of an operation: a line for each element, or one line with a number.

use std::io::{self, Write};

use bytes::Bytes;
use serde_json::{Map, Value as Json, json};
use tandem_protocol::collections::OperationReply;
use tandem_protocol::collections::hash::HashReply;
use tandem_protocol::collections::list::ListReply;
use tandem_protocol::collections::set::SetReply;
use tandem_protocol::collections::sorted_set::{ScoredMember, SortedSetReply};
use tandem_protocol::collections::stream::{StreamEntry, StreamFailure, StreamReply};
use tandem_protocol::text;
use tandem_server::Exit;

use crate::failure::CommandError;
use crate::output::{OutputFormat, bytes_field};

/// One line of output in both formats.
#[derive(Default)]
struct ElementLine {
    columns: Vec<String>,
    object: Map<String, Json>,
}

impl ElementLine {
    fn of(name: &str, bytes: &[u8]) -> ElementLine {
        ElementLine::default().with(name, bytes)
    }

    fn with(mut self, name: &str, bytes: &[u8]) -> ElementLine {
        self.columns.push(text::escaped(bytes).to_string());
        self.object.extend(bytes_field(name, bytes));
        self
    }

    /// JSON has no infinite numbers, so those are strings.
    fn with_score(mut self, score: f64) -> ElementLine {
        let number = if score.is_finite() { score.into() } else { score.to_string().into() };
        let is_short = score == 0.0 || (1e-6..1e17).contains(&score.abs());
        self.columns.push(if is_short { score.to_string() } else { format!("{score:e}") });
        self.object.insert("score".to_owned(), number);
        self
    }

    fn write(self, out: &mut impl Write, format: OutputFormat) -> io::Result<()> {
        match format {
            OutputFormat::Json => writeln!(out, "{}", Json::from(self.object)),
            OutputFormat::Table => writeln!(out, "{}", self.columns.join("\t")),
        }
    }
}

fn field((name, value): &(Bytes, Bytes)) -> ElementLine {
    ElementLine::of("field", name).with("value", value)
}

fn member(ScoredMember { member, score }: &ScoredMember) -> ElementLine {
    ElementLine::of("member", member).with_score(*score)
}

fn entry(StreamEntry { id, fields }: &StreamEntry) -> ElementLine {
    let mut line = ElementLine::of("id", id.to_string().as_bytes());
    let (columns, objects): (Vec<_>, Vec<_>) =
        fields.iter().map(field).map(|it| (it.columns, it.object)).unzip();
    line.columns.extend(columns.concat());
    line.object.insert("fields".to_owned(), json!(objects));
    line
}

fn not_found(message: &str) -> CommandError {
    CommandError { exit: Exit::NotFound, message: message.to_owned() }
}

/// # Errors
/// The reply is a failure, a requested element does not exist, or `out` cannot be written.
pub fn reply(
    out: &mut impl Write,
    format: OutputFormat,
    reply: OperationReply,
) -> Result<(), CommandError> {
    use OperationReply::{Hash, List, Set, SortedSet, Stream};
    let mut write = |line: ElementLine| line.write(out, format);
    match reply {
        List(ListReply::Count(count))
        | Hash(HashReply::Count(count))
        | Set(SetReply::Count(count))
        | SortedSet(SortedSetReply::Count(count) | SortedSetReply::Added { added: count, .. })
        | Stream(StreamReply::Count(count)) => {
            let object = Map::from_iter([("count".to_owned(), count.into())]);
            write(ElementLine { columns: vec![count.to_string()], object })
        }
        List(ListReply::Elements(all)) => {
            all.iter().try_for_each(|it| write(ElementLine::of("element", it)))
        }
        List(ListReply::Absent) => return Err(not_found("key not found")),
        Hash(HashReply::Entries(all)) => all.iter().map(field).try_for_each(write),
        Hash(HashReply::Values(mut values)) => {
            let value = values.pop().flatten().ok_or_else(|| not_found("field not found"))?;
            write(ElementLine::of("value", &value))
        }
        Set(SetReply::Members(all)) => {
            all.iter().try_for_each(|it| write(ElementLine::of("member", it)))
        }
        SortedSet(SortedSetReply::Members(all)) => all.iter().map(member).try_for_each(write),
        SortedSet(SortedSetReply::Scores(mut scores)) => {
            let score = scores.pop().flatten().ok_or_else(|| not_found("member not found"))?;
            write(ElementLine::default().with_score(score))
        }
        Stream(StreamReply::Added { id, .. }) => {
            write(ElementLine::of("id", id.to_string().as_bytes()))
        }
        Stream(StreamReply::Entries(all)) => all.iter().map(entry).try_for_each(write),
        Stream(StreamReply::Failed(StreamFailure::NoStream)) => Ok(()),
        Stream(StreamReply::Failed(failure)) => {
            return Err(CommandError::refused(failure.to_string()));
        }
        _ => {
            let message = "the server's response does not match the request".to_owned();
            return Err(CommandError { exit: Exit::Unknown, message });
        }
    }
    .map_err(CommandError::from)
}

#[cfg(test)]
mod tests {
    //! Goal: binary elements and infinite scores are printed without loss in both formats.
    //! Method: replies by hand.

    use tandem_protocol::collections::stream::StreamId;

    use super::*;

    fn printed(format: OutputFormat, replied: &OperationReply) -> String {
        let mut out = Vec::new();
        reply(&mut out, format, replied.clone()).expect("it is a result");
        String::from_utf8(out).expect("it is text")
    }

    #[test]
    fn extreme_scores_have_an_exponent() {
        let scores = [0.0, 1_798_018_200_000.5, 1e300, -2.5e-300, f64::NEG_INFINITY];
        let printed = scores.map(|it| ElementLine::default().with_score(it).columns.concat());
        assert_eq!(printed, ["0", "1798018200000.5", "1e300", "-2.5e-300", "-inf"]);
    }

    #[test]
    fn elements_are_printed_one_per_line() {
        let member = ScoredMember { member: Bytes::from_static(b"\xff"), score: f64::INFINITY };
        let members = OperationReply::SortedSet(SortedSetReply::Members(vec![member]));
        let json: Json =
            serde_json::from_str(&printed(OutputFormat::Json, &members)).expect("it is JSON");
        assert_eq!(json, json!({ "member_hex": "ff", "score": "inf" }));
        let entry = StreamEntry { id: StreamId::new(5, 1), fields: vec![("a".into(), "1".into())] };
        let entries = OperationReply::Stream(StreamReply::Entries(vec![entry; 2]));
        assert_eq!(printed(OutputFormat::Table, &entries), "5-1\ta\t1\n".repeat(2));
    }
}
