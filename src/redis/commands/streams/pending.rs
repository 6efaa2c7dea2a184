//! Parses the commands on pending entries: `XACK`, `XPENDING`, `XCLAIM` and `XAUTOCLAIM`.

use bytes::Bytes;
use tandem_protocol::collections::stream::{
    ClaimOutput, StreamAutoClaim, StreamClaim, StreamOperation, StreamPendingQuery,
};

use super::format::StreamFormat;
use super::ids::{exact_id, exact_ids, id_range, range_start};
use super::{at_least_zero, now, refuse_after, single};
use crate::commands::{ParseResult, is_keyword, number, quoted, syntax_error};
use crate::resp::number::integer;
use crate::resp::reply::RespReply;

const DEFAULT_AUTO_CLAIM_COUNT: u64 = 100;
/// The highest `COUNT` that Redis accepts for `XAUTOCLAIM`.
const AUTO_CLAIM_COUNT_MAX: i64 = i64::MAX / 16;

/// Redis looks up the group of these commands before it parses their other arguments.
fn on_group(
    args: &[Bytes],
    operation: Result<StreamOperation, RespReply>,
    format: StreamFormat,
) -> ParseResult {
    match operation {
        Ok(operation) => single(&args[1], operation, format),
        Err(error) => {
            let check = StreamOperation::Undelivered { group: args[2].clone() };
            refuse_after(&args[1], check, format, error)
        }
    }
}

pub(super) fn xack(args: &[Bytes]) -> ParseResult {
    let acknowledge = |ids| StreamOperation::Acknowledge { group: args[2].clone(), ids };
    on_group(args, exact_ids(&args[3..]).map(acknowledge), StreamFormat::Count)
}

pub(super) fn xpending(args: &[Bytes]) -> ParseResult {
    let (group, now) = (args[2].clone(), now());
    let format = StreamFormat::Pending { now };
    let (min_idle, rest) = match &args[3..] {
        [] => return single(&args[1], StreamOperation::PendingSummary { group }, format),
        rest if !(3..=6).contains(&rest.len()) => return Err(syntax_error()),
        [name, idle, rest @ ..] if is_keyword(name, "idle") => (at_least_zero(number(idle)?), rest),
        rest => (0, rest),
    };
    let [start, end, count, consumer @ ..] = rest else { return Err(syntax_error()) };
    let (count, ids) = (at_least_zero(number(count)?), id_range(start, end)?);
    let query = StreamPendingQuery {
        group,
        consumer: consumer.first().cloned(),
        ids,
        delivered_until: (min_idle > 0).then(|| now.saturating_sub(min_idle)),
        count: if min_idle > now { 0 } else { count },
    };
    single(&args[1], StreamOperation::Pending(query), format)
}

fn claim_number(arg: &[u8], what: &str, command: &str) -> Result<i64, RespReply> {
    integer(arg)
        .ok_or_else(|| RespReply::error(format!("ERR Invalid {what} argument for {command}")))
}

pub(super) fn xclaim(args: &[Bytes]) -> ParseResult {
    on_group(args, claim(args).map(StreamOperation::Claim), StreamFormat::Claim)
}

fn claim(args: &[Bytes]) -> Result<StreamClaim, RespReply> {
    let number = |arg: &Bytes, what| claim_number(arg, what, "XCLAIM");
    let mut claim = StreamClaim {
        group: args[2].clone(),
        consumer: args[3].clone(),
        min_idle: at_least_zero(number(&args[4], "min-idle-time")?),
        ids: args[5..].iter().map_while(|it| exact_id(it).ok()).collect(),
        delivery_time: None,
        delivery_count: None,
        is_forced: false,
        last_id: None,
        output: ClaimOutput::Entries,
        now: now(),
    };
    let mut options = args[5 + claim.ids.len()..].iter();
    while let Some(option) = options.next() {
        let unknown =
            || RespReply::error(format!("ERR Unrecognized XCLAIM option '{}'", quoted(option)));
        let mut value = || options.next().ok_or_else(unknown);
        match &option.to_ascii_lowercase()[..] {
            b"force" => claim.is_forced = true,
            b"justid" => claim.output = ClaimOutput::Ids,
            b"idle" => {
                let idle = at_least_zero(number(value()?, "IDLE option")?);
                claim.delivery_time = claim.now.checked_sub(idle);
            }
            b"time" => claim.delivery_time = number(value()?, "TIME option")?.try_into().ok(),
            b"retrycount" => {
                claim.delivery_count = number(value()?, "RETRYCOUNT option")?.try_into().ok();
            }
            b"lastid" => claim.last_id = Some(exact_id(value()?)?),
            _ => return Err(unknown()),
        }
    }
    Ok(claim)
}

pub(super) fn xautoclaim(args: &[Bytes]) -> ParseResult {
    let mut claim = StreamAutoClaim {
        group: args[2].clone(),
        consumer: args[3].clone(),
        min_idle: at_least_zero(claim_number(&args[4], "min-idle-time", "XAUTOCLAIM")?),
        start: range_start(&args[5])?,
        count: DEFAULT_AUTO_CLAIM_COUNT,
        output: ClaimOutput::Entries,
        now: now(),
    };
    let mut options = args[6..].iter();
    while let Some(option) = options.next() {
        if is_keyword(option, "justid") {
            claim.output = ClaimOutput::Ids;
            continue;
        }
        let count = options.next().filter(|_| is_keyword(option, "count"));
        let count = integer(count.ok_or_else(syntax_error)?);
        let count = count.filter(|it| (1..=AUTO_CLAIM_COUNT_MAX).contains(it));
        claim.count =
            at_least_zero(count.ok_or_else(|| RespReply::error("ERR COUNT must be > 0"))?);
    }
    single(&args[1], StreamOperation::AutoClaim(claim), StreamFormat::Claim)
}
