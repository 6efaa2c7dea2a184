//! Parses the commands that add, read and delete entries.

use bytes::Bytes;
use tandem_protocol::collections::stream::{
    NewEntryId, StreamId, StreamOperation, StreamTrim, TrimThreshold,
};

use super::format::StreamFormat;
use super::ids::{exact_id, exact_ids, id_part, id_range};
use super::{EXISTENCE_CHECK, at_least_zero, now, refuse_after, single};
use crate::commands::{ParseResult, is_keyword, number, syntax_error, wrong_arity};
use crate::resp::reply::RespReply;

/// The most entries that `~` deletes without a `LIMIT`.
const DEFAULT_TRIM_LIMIT: u64 = 10_000;

/// The options that `XADD` and `XTRIM` share.
#[derive(Default)]
struct TrimOptions {
    threshold: Option<TrimThreshold>,
    is_approximate: bool,
    limit: Option<u64>,
}

fn non_negative(arg: &[u8], error: &str) -> Result<u64, RespReply> {
    u64::try_from(number(arg)?).map_err(|_| RespReply::error(error))
}

impl TrimOptions {
    /// Parses the option at the start of `args`, if there is one, and returns the rest.
    fn take<'a>(&mut self, args: &'a [Bytes]) -> Result<Option<&'a [Bytes]>, RespReply> {
        let [name, value, rest @ ..] = args else { return Ok(None) };
        if is_keyword(name, "limit") {
            self.limit = Some(non_negative(value, "ERR The LIMIT argument must be >= 0.")?);
            return Ok(Some(rest));
        }
        let is_length = is_keyword(name, "maxlen");
        if !is_length && !is_keyword(name, "minid") {
            return Ok(None);
        }
        if self.threshold.is_some() {
            return Err(RespReply::error(
                "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
            ));
        }
        let (value, rest) = match (&value[..], rest) {
            (sign @ (b"~" | b"="), [value, rest @ ..]) => {
                self.is_approximate = sign == b"~";
                (value, rest)
            }
            _ => (value, rest),
        };
        self.threshold = Some(if is_length {
            TrimThreshold::MaxLen(non_negative(value, "ERR The MAXLEN argument must be >= 0.")?)
        } else {
            TrimThreshold::MinId(exact_id(value)?)
        });
        Ok(Some(rest))
    }

    fn finish(self, is_required: bool) -> Result<Option<StreamTrim>, RespReply> {
        let TrimOptions { threshold, is_approximate, limit } = self;
        let problem = match (threshold, limit) {
            (None, Some(1..)) => "LIMIT cannot be used without specifying a trimming strategy",
            (None, _) if is_required => "XTRIM must be called with a trimming strategy",
            (_, Some(_)) if !is_approximate => "LIMIT cannot be used without the special ~ option",
            _ => {
                let limit = limit.or(is_approximate.then_some(DEFAULT_TRIM_LIMIT));
                let limit = limit.filter(|&it| it > 0).unwrap_or(u64::MAX);
                return Ok(threshold.map(|threshold| StreamTrim {
                    threshold,
                    is_approximate,
                    limit,
                }));
            }
        };
        Err(RespReply::error(format!("ERR syntax error, {problem}")))
    }
}

fn new_id(arg: &[u8]) -> Result<NewEntryId, RespReply> {
    Ok(match arg {
        b"*" => NewEntryId::Automatic { now: now() },
        [time @ .., b'-', b'*'] => NewEntryId::NextSequence { milliseconds: id_part(time)? },
        _ => NewEntryId::Exact(exact_id(arg)?),
    })
}

pub(super) fn xadd(args: &[Bytes]) -> ParseResult {
    let (mut rest, mut options, mut creates_stream) = (&args[2..], TrimOptions::default(), true);
    loop {
        if let Some(after) = options.take(rest)? {
            rest = after;
        } else if rest.first().is_some_and(|it| is_keyword(it, "nomkstream")) {
            (rest, creates_stream) = (&rest[1..], false);
        } else {
            break;
        }
    }
    let id = rest.first().map(|it| new_id(it)).transpose()?;
    let trim = options.finish(false)?;
    let id = id.filter(|_| rest.len() >= 3 && rest.len() % 2 == 1);
    let id = id.ok_or_else(|| wrong_arity("xadd"))?;
    if id == NewEntryId::Exact(StreamId::ZERO) {
        return Err(RespReply::error("ERR The ID specified in XADD must be greater than 0-0"));
    }
    let (pairs, _) = rest[1..].as_chunks();
    let fields = pairs.iter().map(|[field, value]| (field.clone(), value.clone())).collect();
    single(&args[1], StreamOperation::Add { id, fields, creates_stream, trim }, StreamFormat::Add)
}

pub(super) fn xtrim(args: &[Bytes]) -> ParseResult {
    let (mut rest, mut options) = (&args[2..], TrimOptions::default());
    while !rest.is_empty() {
        rest = options.take(rest)?.ok_or_else(syntax_error)?;
    }
    let trim = options.finish(true)?.ok_or_else(syntax_error)?;
    single(&args[1], StreamOperation::Trim(trim), StreamFormat::Count)
}

pub(super) fn xrange(args: &[Bytes], is_reversed: bool) -> ParseResult {
    let (start, end) = if is_reversed { (&args[3], &args[2]) } else { (&args[2], &args[3]) };
    let (ids, mut count) = (id_range(start, end)?, u64::MAX);
    for option in args[4..].chunks(2) {
        match option {
            [name, value] if is_keyword(name, "count") => count = at_least_zero(number(value)?),
            _ => return Err(syntax_error()),
        }
    }
    let format = if count == 0 { StreamFormat::EmptyRange } else { StreamFormat::Range };
    single(&args[1], StreamOperation::Range { ids, count, is_reversed }, format)
}

pub(super) fn xdel(args: &[Bytes]) -> ParseResult {
    match exact_ids(&args[2..]) {
        Ok(ids) => single(&args[1], StreamOperation::Delete(ids), StreamFormat::Count),
        Err(error) => refuse_after(&args[1], EXISTENCE_CHECK, StreamFormat::Count, error),
    }
}

pub(super) fn xsetid(args: &[Bytes]) -> ParseResult {
    let (last_id, mut entries_added, mut max_deleted_id) = (exact_id(&args[2])?, None, None);
    for option in args[3..].chunks(2) {
        match option {
            [name, value] if is_keyword(name, "entriesadded") => {
                entries_added = Some(non_negative(value, "ERR entries_added must be positive")?);
            }
            [name, value] if is_keyword(name, "maxdeletedid") => {
                max_deleted_id = Some(exact_id(value)?).filter(|&it| it != StreamId::ZERO);
                if max_deleted_id > Some(last_id) {
                    return Err(RespReply::error(
                        "ERR The ID specified in XSETID is smaller than the provided \
                         max_deleted_entry_id",
                    ));
                }
            }
            _ => return Err(syntax_error()),
        }
    }
    let operation = StreamOperation::SetId { last_id, entries_added, max_deleted_id };
    single(&args[1], operation, StreamFormat::SetId)
}
