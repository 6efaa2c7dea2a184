//! The commands on the TTLs of hash fields: the `HEXPIRE` family, `HGETEX` and `HSETEX`.

use bytes::Bytes;
use tandem_protocol::collections::Operation;
use tandem_protocol::collections::hash::{
    FieldDeadline, FieldPutCondition, FieldTtlAction, FieldTtlChange, FieldTtlCondition,
    FieldTtlOutcome, HashOperation, HashReply,
};
use tandem_protocol::message::{Step, StepAction, When};

use super::collections::{CollectionFormat, collection};
use super::errors::unexpected_result;
use super::expiry::{expire_condition, invalid_time};
use super::hashes::HashFormat;
use super::table::{ONE, read, write};
use super::time::wall_ms;
use super::{CommandSpec, ParseResult, choice, is_keyword, not_an_integer, number, syntax_error};
use crate::resp::reply::RespReply;

pub const COMMANDS: &[CommandSpec] = &[
    write("hexpire", -6, ONE, |args| expire(args, EX)),
    write("hexpireat", -6, ONE, |args| expire(args, EXAT)),
    read("hexpiretime", -5, ONE, |args| ttl(args, EXAT)),
    write("hgetex", -5, ONE, hgetex),
    write("hpersist", -5, ONE, hpersist),
    write("hpexpire", -6, ONE, |args| expire(args, PX)),
    write("hpexpireat", -6, ONE, |args| expire(args, PXAT)),
    read("hpexpiretime", -5, ONE, |args| ttl(args, PXAT)),
    read("hpttl", -5, ONE, |args| ttl(args, PX)),
    write("hsetex", -6, ONE, hsetex),
    read("httl", -5, ONE, |args| ttl(args, EX)),
];

/// The unit of a time, and whether it is a Unix time.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct TimeFormat {
    unit_ms: u16,
    is_absolute: bool,
}

const EX: TimeFormat = TimeFormat { unit_ms: 1_000, is_absolute: false };
const PX: TimeFormat = TimeFormat { unit_ms: 1, is_absolute: false };
const EXAT: TimeFormat = TimeFormat { is_absolute: true, ..EX };
const PXAT: TimeFormat = TimeFormat { is_absolute: true, ..PX };

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum FieldTtlFormat {
    Expire,
    Persist,
    Time(TimeFormat),
    /// The error for a time of the named command, which Valkey reports after a wrong type.
    InvalidTime(&'static str),
    NotAnInteger,
}

impl FieldTtlFormat {
    #[must_use]
    pub fn reply(self, reply: HashReply) -> RespReply {
        let outcome = |outcome| match outcome {
            FieldTtlOutcome::NoField => -2,
            FieldTtlOutcome::Unmet if self == FieldTtlFormat::Persist => -1,
            FieldTtlOutcome::Unmet => 0,
            FieldTtlOutcome::Changed => 1,
            FieldTtlOutcome::Deleted => 2,
        };
        match (self, reply) {
            (FieldTtlFormat::InvalidTime(command), _) => invalid_time(command),
            (FieldTtlFormat::NotAnInteger, _) => not_an_integer(),
            (FieldTtlFormat::Time(format), HashReply::Deadlines { now, deadlines }) => {
                RespReply::array(deadlines.into_iter().map(|it| format.reply(it, now)))
            }
            (_, HashReply::TtlOutcomes(outcomes)) => {
                RespReply::array(outcomes.into_iter().map(outcome).map(RespReply::Integer))
            }
            _ => unexpected_result(),
        }
    }
}

impl TimeFormat {
    fn reply(self, deadline: FieldDeadline, now: u64) -> RespReply {
        let milliseconds = match deadline {
            FieldDeadline::NoField => return RespReply::Integer(-2),
            FieldDeadline::Never => return RespReply::Integer(-1),
            FieldDeadline::At(deadline) if self.is_absolute => deadline,
            FieldDeadline::At(deadline) => deadline.saturating_sub(now).max(1),
        };
        let unit = u64::from(self.unit_ms);
        let rounded = milliseconds.saturating_add(unit / 2) / unit;
        RespReply::Integer(rounded.try_into().unwrap_or(i64::MAX))
    }

    /// `name` is the command's first argument.
    fn parse(self, time: &[u8], name: &[u8]) -> Result<FieldTtlChange, RespReply> {
        let origin = if self.is_absolute { 0 } else { wall_ms() };
        let milliseconds = number(time)?
            .checked_mul(self.unit_ms.into())
            .filter(|it| *it >= 0 && it.checked_add(origin).is_some())
            .ok_or_else(|| invalid_time(&String::from_utf8_lossy(name).to_lowercase()))?;
        let change = if self.is_absolute { FieldTtlChange::At } else { FieldTtlChange::After };
        Ok(change(milliseconds.unsigned_abs()))
    }
}

/// Whether a step only changes the TTLs of fields, which a full server or namespace accepts.
#[must_use]
pub fn expires_fields(step: &Step) -> bool {
    let StepAction::Collection(operation) = &step.action else { return false };
    let Some(Operation::Hash(HashOperation::Ttl(ttl))) = operation.decode() else { return false };
    matches!(ttl.action, FieldTtlAction::Change { .. } | FieldTtlAction::Get { .. })
}

fn wrong_count() -> RespReply {
    RespReply::error(
        "ERR numfields should be greater than 0 and match the provided number of fields",
    )
}

/// Splits arguments at `FIELDS`, into the options and the rest.
fn split_at_fields(args: &[Bytes]) -> Result<(&[Bytes], &[Bytes]), RespReply> {
    let index = args.iter().position(|arg| is_keyword(arg, "fields")).ok_or_else(wrong_count)?;
    Ok((&args[..index], &args[index + 1..]))
}

/// The arguments after their count, which is that of groups of `width`.
fn counted(args: &[Bytes], width: usize) -> Result<Option<&[Bytes]>, RespReply> {
    let Some((count, rest)) = args.split_first() else { return Ok(None) };
    let count = usize::try_from(number(count)?).ok().and_then(|count| count.checked_mul(width));
    Ok((count == Some(rest.len()) && !rest.is_empty()).then_some(rest))
}

fn field_ttls(args: &[Bytes], action: FieldTtlAction, format: FieldTtlFormat) -> ParseResult {
    collection(args, action.into(), CollectionFormat::FieldTtls(format))
}

fn expire(args: &[Bytes], format: TimeFormat) -> ParseResult {
    let (options, fields) = split_at_fields(&args[3..])?;
    let fields = counted(fields, 1)?.ok_or_else(wrong_count)?.to_vec();
    let (has_ttl, is_later) = match expire_condition(options)? {
        When::Endless => (Some(false), None),
        When::Expiring => (Some(true), None),
        When::Later => (None, Some(true)),
        When::Sooner => (None, Some(false)),
        When::ExpiringSooner => (Some(true), Some(false)),
        _ => (None, None),
    };
    let (change, condition) =
        (format.parse(&args[2], &args[0])?, FieldTtlCondition { has_ttl, is_later });
    field_ttls(args, FieldTtlAction::Change { fields, change, condition }, FieldTtlFormat::Expire)
}

fn check_keyword(arg: &[u8]) -> Result<(), RespReply> {
    if is_keyword(arg, "fields") { Ok(()) } else { Err(syntax_error()) }
}

fn ttl(args: &[Bytes], format: TimeFormat) -> ParseResult {
    check_keyword(&args[2])?;
    let fields = counted(&args[3..], 1)?.ok_or_else(syntax_error)?.to_vec();
    field_ttls(args, FieldTtlAction::Read(fields), FieldTtlFormat::Time(format))
}

fn hpersist(args: &[Bytes]) -> ParseResult {
    check_keyword(&args[2])?;
    let fields = counted(&args[3..], 1)?.ok_or_else(wrong_count)?.to_vec();
    let (change, condition) = (FieldTtlChange::Remove, FieldTtlCondition::default());
    field_ttls(args, FieldTtlAction::Change { fields, change, condition }, FieldTtlFormat::Persist)
}

/// The options of `HGETEX` and `HSETEX`. As in Valkey, an option may be repeated.
#[derive(Default)]
struct FieldOptions<'a> {
    time: Option<(TimeFormat, &'a Bytes)>,
    /// `PERSIST` or `KEEPTTL`.
    has_keyword: bool,
    condition: FieldPutCondition,
}

impl<'a> FieldOptions<'a> {
    fn parse(args: &'a [Bytes], keyword: &str) -> Result<FieldOptions<'a>, RespReply> {
        let (mut options, mut rest) = (FieldOptions::default(), args.iter());
        while let Some(arg) = rest.next() {
            let FieldOptions { time, has_keyword, condition } = &mut options;
            let formats = [("ex", EX), ("px", PX), ("exat", EXAT), ("pxat", PXAT)];
            let is_consistent = if let Some(format) = choice(arg, &formats) {
                let earlier = time.replace((format, rest.next().ok_or_else(syntax_error)?));
                earlier.is_none_or(|(earlier, _)| earlier == format)
            } else if let Some(exists) = choice(arg, &[("nx", false), ("xx", true)]) {
                *condition.key_exists.get_or_insert(exists) == exists
            } else if let Some(exists) = choice(arg, &[("fnx", false), ("fxx", true)]) {
                *condition.fields_exist.get_or_insert(exists) == exists
            } else {
                *has_keyword = true;
                is_keyword(arg, keyword)
            };
            if !is_consistent || *has_keyword && time.is_some() {
                return Err(syntax_error());
            }
        }
        Ok(options)
    }

    /// The command that runs `action`, whose change is `default` unless an option has a time.
    fn command(
        &self,
        args: &[Bytes],
        name: &'static str,
        default: FieldTtlChange,
        action: impl FnOnce(FieldTtlChange) -> FieldTtlAction,
    ) -> ParseResult {
        let refuse = |format| field_ttls(args, FieldTtlAction::Read(Vec::new()), format);
        let change = match self.time.map(|(format, time)| (format.parse(time, &args[0]), time)) {
            None => default,
            Some((Ok(change), _)) => change,
            Some((_, time)) if number(time).is_err() => {
                return refuse(FieldTtlFormat::NotAnInteger);
            }
            Some(_) => return refuse(FieldTtlFormat::InvalidTime(name)),
        };
        collection(args, action(change).into(), CollectionFormat::Hash(HashFormat::Plain))
    }
}

fn hgetex(args: &[Bytes]) -> ParseResult {
    let (options, fields) = split_at_fields(&args[2..])?;
    let options = FieldOptions::parse(options, "persist")?;
    if options.condition != FieldPutCondition::default() {
        return Err(syntax_error());
    }
    let fields = counted(fields, 1)?.ok_or_else(wrong_count)?.to_vec();
    let other = if options.has_keyword { FieldTtlChange::Remove } else { FieldTtlChange::Keep };
    options.command(args, "hgetex", other, |change| FieldTtlAction::Get { fields, change })
}

fn hsetex(args: &[Bytes]) -> ParseResult {
    let (options, pairs) = split_at_fields(&args[2..])?;
    let options = FieldOptions::parse(options, "keepttl")?;
    let pairs = counted(pairs, 2)?.ok_or_else(wrong_count)?.as_chunks::<2>().0.iter();
    let other = if options.has_keyword { FieldTtlChange::Keep } else { FieldTtlChange::Remove };
    options.command(args, "hsetex", other, |change| FieldTtlAction::Put {
        pairs: pairs.map(|[field, value]| (field.clone(), value.clone())).collect(),
        change,
        condition: options.condition,
    })
}
