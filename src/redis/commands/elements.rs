//! The arguments and replies that the commands on hashes, sets and sorted sets share.

use bytes::Bytes;
use tandem_protocol::collections::{ElementScan, REPEATED_ELEMENTS_MAX, RandomPick};

use super::{choice, is_keyword, number, syntax_error};
use crate::random::random_number;
use crate::resp::number::integer;
use crate::resp::reply::RespReply;

/// The options of scans that omit values or scores, and the command that has each.
const BARE_SCAN_OPTIONS: [(&str, &str); 2] = [("NOVALUES", "HSCAN"), ("NOSCORES", "ZSCAN")];

/// The arguments of `HSCAN`, `SSCAN` or `ZSCAN`.
pub(super) struct ElementScanArguments {
    pub scan: ElementScan,
    pub pattern: Option<Bytes>,
    /// `NOVALUES` or `NOSCORES`.
    pub is_bare: bool,
}

impl ElementScanArguments {
    pub fn parse(args: &[Bytes]) -> Result<ElementScanArguments, RespReply> {
        let cursor = std::str::from_utf8(&args[2]).ok().and_then(|it| it.parse().ok());
        let cursor = cursor.ok_or_else(|| RespReply::error("ERR invalid cursor"))?;
        let mut count = 10;
        let mut pattern = None;
        let mut is_bare = false;
        let mut rest = args[3..].iter();
        while let Some(option) = rest.next() {
            if let Some((name, command)) =
                BARE_SCAN_OPTIONS.iter().find(|it| is_keyword(option, it.0))
            {
                if !is_keyword(&args[0], command) {
                    return Err(RespReply::error(format!(
                        "ERR {name} option can only be used in {command}"
                    )));
                }
                is_bare = true;
                continue;
            }
            match rest.next() {
                Some(value) if is_keyword(option, "count") && number(value)? > 0 => {
                    count = number(value)?.unsigned_abs();
                }
                Some(value) if is_keyword(option, "match") => {
                    pattern = Some(value.clone()).filter(|it| it != "*");
                }
                _ => return Err(syntax_error()),
            }
        }
        Ok(ElementScanArguments { scan: ElementScan { cursor, count }, pattern, is_bare })
    }
}

/// The reply to one call of a scan.
pub(super) fn scan_reply(cursor: u64, items: impl IntoIterator<Item = Bytes>) -> RespReply {
    RespReply::Array(vec![RespReply::bulk(cursor.to_string()), RespReply::Array(bulks(items))])
}

pub(super) fn bulks(items: impl IntoIterator<Item = Bytes>) -> Vec<RespReply> {
    items.into_iter().map(RespReply::Bulk).collect()
}

pub(super) fn count_reply(count: u64) -> RespReply {
    RespReply::Integer(i64::try_from(count).unwrap_or(i64::MAX))
}

/// Parses an integer that is at least `min`. Any other argument gets the same error.
pub(super) fn count_from(min: u64, arg: &[u8], error: &str) -> Result<u64, RespReply> {
    let count = integer(arg).and_then(|it| u64::try_from(it).ok());
    count.filter(|it| *it >= min).ok_or_else(|| RespReply::error(error))
}

/// Parses the optional count of `SPOP`, `ZPOPMIN` or `ZPOPMAX`.
pub(super) fn pop_count(args: &[Bytes]) -> Result<Option<u64>, RespReply> {
    match &args[2..] {
        [] => Ok(None),
        [count] => count_from(0, count, "ERR value is out of range, must be positive").map(Some),
        _ => Err(syntax_error()),
    }
}

pub(super) fn one_random_element() -> RandomPick {
    RandomPick { count: 1, allows_repeats: false, seed: random_number() }
}

/// Parses the count of a command for random elements, and whether `option` follows the count.
pub(super) fn random_elements(
    args: &[Bytes],
    option: &str,
) -> Result<(RandomPick, bool), RespReply> {
    let count = number(&args[2])?;
    if count == i64::MIN {
        return Err(out_of_range(-i64::MAX));
    }
    let has_option = match &args[3..] {
        [] => false,
        [given] if is_keyword(given, option) => true,
        _ => return Err(syntax_error()),
    };
    if has_option && count.abs() > i64::MAX / 2 {
        return Err(RespReply::error("ERR value is out of range"));
    }
    let min = -REPEATED_ELEMENTS_MAX.cast_signed();
    if count < min {
        return Err(out_of_range(min));
    }
    let pick = RandomPick {
        count: count.unsigned_abs(),
        allows_repeats: count < 0,
        seed: random_number(),
    };
    Ok((pick, has_option))
}

/// The arguments of `LMPOP` or `ZMPOP`.
pub(super) struct CountedPop<End> {
    pub keys: Vec<Bytes>,
    pub end: End,
    pub count: u64,
}

/// Parses `numkeys key... END [COUNT count]`.
pub(super) fn counted_pop<End: Copy>(
    args: &[Bytes],
    ends: &[(&str, End)],
) -> Result<CountedPop<End>, RespReply> {
    let key_count = count_from(1, &args[0], "ERR numkeys should be greater than 0")?;
    let Some((keys, [end, options @ ..])) = args[1..].split_at_checked(key_count as usize) else {
        return Err(syntax_error());
    };
    let end = choice(end, ends).ok_or_else(syntax_error)?;
    let count = match options {
        [] => 1,
        [name, count, rest @ ..] if is_keyword(name, "count") => {
            let count = count_from(1, count, "ERR count should be greater than 0")?;
            rest.is_empty().then_some(count).ok_or_else(syntax_error)?
        }
        _ => return Err(syntax_error()),
    };
    Ok(CountedPop { keys: keys.to_vec(), end, count })
}

pub(super) fn out_of_range(min: i64) -> RespReply {
    let max = i64::MAX;
    RespReply::error(format!("ERR value is out of range, value must between {min} and {max}"))
}
