//! The commands on hashes. Each is one operation.

use bytes::Bytes;
use tandem_protocol::collections::Operation;
use tandem_protocol::collections::hash::{HashOperation, HashReply};

use super::CommandFlag::CountsLookups;
use super::collections::{CollectionFormat, collection};
use super::elements::{
    ElementScanArguments, bulks, count_reply, one_random_element, random_elements, scan_reply,
};
use super::errors::unexpected_result;
use super::table::{ONE, read, write};
use super::{CommandSpec, ParseResult, is_keyword, number, syntax_error, wrong_arity};
use crate::resp::number::float;
use crate::resp::reply::RespReply;

pub const COMMANDS: &[CommandSpec] = &[
    write("hdel", -3, ONE, |args| plain(args, HashOperation::Remove(args[2..].to_vec()))),
    read("hexists", 3, ONE, |args| {
        hash(args, HashOperation::ValueLen(args[2].clone()), HashFormat::Exists)
    }),
    read("hget", 3, ONE, |args| {
        hash(args, HashOperation::Get(args[2..].to_vec()), HashFormat::First)
    }),
    read("hgetall", 2, ONE, |args| plain(args, HashOperation::Entries)).with(CountsLookups),
    write("hgetdel", -5, ONE, hgetdel),
    write("hincrby", 4, ONE, |args| {
        plain(args, HashOperation::Increment { field: args[2].clone(), by: number(&args[3])? })
    }),
    write("hincrbyfloat", 4, ONE, hincrbyfloat),
    read("hkeys", 2, ONE, |args| plain(args, HashOperation::Fields)),
    read("hlen", 2, ONE, |args| plain(args, HashOperation::Len)),
    read("hmget", -3, ONE, |args| plain(args, HashOperation::Get(args[2..].to_vec()))),
    write("hmset", -4, ONE, |args| hset(args, "hmset", HashFormat::Ok)),
    read("hrandfield", -2, ONE, hrandfield),
    read("hscan", -3, ONE, hscan),
    write("hset", -4, ONE, |args| hset(args, "hset", HashFormat::Plain)),
    write("hsetnx", 4, ONE, |args| {
        plain(args, HashOperation::SetNew { field: args[2].clone(), value: args[3].clone() })
    }),
    read("hstrlen", 3, ONE, |args| plain(args, HashOperation::ValueLen(args[2].clone()))),
    read("hvals", 2, ONE, |args| hash(args, HashOperation::Entries, HashFormat::Values)),
];

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum HashFormat {
    /// The reply as it is. Entries are a map.
    Plain,
    Ok,
    Exists,
    /// The first requested value, or the field of the first entry.
    First,
    /// Only the fields of entries.
    Fields,
    /// Only the values of entries.
    Values,
    /// Entries in which a field can repeat.
    Pairs,
    /// Errors are about floating-point numbers.
    Float,
}

impl HashFormat {
    #[must_use]
    pub fn reply(self, reply: HashReply) -> RespReply {
        match reply {
            HashReply::Count(_) if self == HashFormat::Ok => RespReply::OK,
            HashReply::Count(count) => count_reply(count),
            HashReply::Values(values) if self == HashFormat::First => {
                RespReply::value(values.into_iter().next().flatten())
            }
            HashReply::Values(values) => RespReply::array(values.into_iter().map(RespReply::value)),
            HashReply::ValueLen(len) if self == HashFormat::Exists => {
                RespReply::Integer(len.is_some().into())
            }
            HashReply::ValueLen(len) => count_reply(len.unwrap_or(0)),
            HashReply::Entries(entries) => self.entries(entries),
            HashReply::Fields(fields) => RespReply::Array(bulks(fields)),
            HashReply::Page { cursor, entries } if self == HashFormat::Fields => {
                scan_reply(cursor, entries.into_iter().map(|it| it.0))
            }
            HashReply::Page { cursor, entries } => {
                scan_reply(cursor, entries.into_iter().flat_map(|(field, value)| [field, value]))
            }
            HashReply::Integer(value) => RespReply::Integer(value),
            HashReply::Float(value) => RespReply::Bulk(value),
            HashReply::NotANumber if self == HashFormat::Float => {
                RespReply::error("ERR hash value is not a float")
            }
            HashReply::NotANumber => RespReply::error("ERR hash value is not an integer"),
            HashReply::Overflow if self == HashFormat::Float => {
                RespReply::error("ERR increment would produce NaN or Infinity")
            }
            HashReply::Overflow => RespReply::error("ERR increment or decrement would overflow"),
            HashReply::Deadlines { .. } | HashReply::TtlOutcomes(_) => unexpected_result(),
        }
    }

    fn entries(self, entries: Vec<(Bytes, Bytes)>) -> RespReply {
        let mut entries = entries
            .into_iter()
            .map(|(field, value)| (RespReply::Bulk(field), RespReply::Bulk(value)));
        match self {
            HashFormat::First => entries.next().map_or(RespReply::Null, |it| it.0),
            HashFormat::Fields => RespReply::array(entries.map(|it| it.0)),
            HashFormat::Values => RespReply::array(entries.map(|it| it.1)),
            HashFormat::Pairs => RespReply::Pairs(entries.collect()),
            _ => RespReply::Map(entries.collect()),
        }
    }
}

fn hash(args: &[Bytes], operation: HashOperation, format: HashFormat) -> ParseResult {
    collection(args, Operation::Hash(operation), CollectionFormat::Hash(format))
}

fn plain(args: &[Bytes], operation: HashOperation) -> ParseResult {
    hash(args, operation, HashFormat::Plain)
}

fn hset(args: &[Bytes], name: &str, format: HashFormat) -> ParseResult {
    let (pairs, []) = args[2..].as_chunks::<2>() else { return Err(wrong_arity(name)) };
    let pairs = pairs.iter().map(|[field, value]| (field.clone(), value.clone()));
    hash(args, HashOperation::Set(pairs.collect()), format)
}

fn hgetdel(args: &[Bytes]) -> ParseResult {
    if !is_keyword(&args[2], "fields") {
        return Err(syntax_error());
    }
    if usize::try_from(number(&args[3])?) != Ok(args.len() - 4) {
        return Err(RespReply::error(
            "ERR numfields should be greater than 0 and match the provided number of fields",
        ));
    }
    plain(args, HashOperation::Take(args[4..].to_vec()))
}

fn hincrbyfloat(args: &[Bytes]) -> ParseResult {
    let field = args[2].clone();
    let by = args[3].clone();
    match float(&by).map(f64::is_finite) {
        Some(true) => hash(args, HashOperation::IncrementFloat { field, by }, HashFormat::Float),
        Some(false) => Err(RespReply::error("ERR value is NaN or Infinity")),
        None => Err(RespReply::error("ERR value is not a valid float")),
    }
}

fn hrandfield(args: &[Bytes]) -> ParseResult {
    if args.len() == 2 {
        return hash(args, HashOperation::Random(one_random_element()), HashFormat::First);
    }
    let (pick, with_values) = random_elements(args, "withvalues")?;
    let format = if with_values { HashFormat::Pairs } else { HashFormat::Fields };
    hash(args, HashOperation::Random(pick), format)
}

fn hscan(args: &[Bytes]) -> ParseResult {
    let ElementScanArguments { scan, pattern, is_bare } = ElementScanArguments::parse(args)?;
    let operation = pattern
        .map_or(HashOperation::Scan(scan), |pattern| HashOperation::ScanMatching { scan, pattern });
    hash(args, operation, if is_bare { HashFormat::Fields } else { HashFormat::Plain })
}
