//! `LCS`: the longest common subsequence of two strings, by dynamic programming.

use bytes::Bytes;

use super::{is_keyword, number, syntax_error};
use crate::resp::reply::RespReply;

/// The limit on the product of the two lengths, because the computation blocks the sidecar. It also
/// keeps the length of a subsequence within a `u16`.
const CELLS_MAX: usize = 1 << 24;

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct LcsOptions {
    only_length: bool,
    lists_matches: bool,
    with_match_lengths: bool,
    match_length_min: i64,
}

/// A run of equal bytes: its offset in each string, and its length.
struct LcsMatch {
    starts: [usize; 2],
    length: usize,
}

impl LcsOptions {
    /// Parses the arguments after the keys.
    pub fn parse(args: &[Bytes]) -> Result<LcsOptions, RespReply> {
        let mut options = LcsOptions::default();
        let mut rest = args.iter();
        while let Some(arg) = rest.next() {
            match arg {
                _ if is_keyword(arg, "len") => options.only_length = true,
                _ if is_keyword(arg, "idx") => options.lists_matches = true,
                _ if is_keyword(arg, "withmatchlen") => options.with_match_lengths = true,
                _ if is_keyword(arg, "minmatchlen") => {
                    options.match_length_min = number(rest.next().ok_or_else(syntax_error)?)?;
                }
                _ => return Err(syntax_error()),
            }
        }
        if options.only_length && options.lists_matches {
            let message = "ERR If you want both the length and indexes, please just use IDX.";
            return Err(RespReply::error(message));
        }
        Ok(options)
    }

    pub fn reply(&self, one: &[u8], other: &[u8]) -> RespReply {
        if one.len().saturating_mul(other.len()) > CELLS_MAX {
            let limit = format!("the product of the lengths exceeds {CELLS_MAX}");
            return RespReply::error(format!("ERR String too long for LCS: {limit}"));
        }
        let matches = matches(one, other);
        let integer = |it: usize| RespReply::Integer(it as i64);
        let length = integer(matches.iter().map(|it| it.length).sum());
        if self.only_length {
            return length;
        }
        if !self.lists_matches {
            let runs = matches.iter().rev().flat_map(|it| &one[it.starts[0]..][..it.length]);
            return RespReply::Bulk(runs.copied().collect());
        }
        let describe = |it: &LcsMatch| {
            let range =
                |start| RespReply::Array(vec![integer(start), integer(start + it.length - 1)]);
            let length = self.with_match_lengths.then(|| integer(it.length));
            RespReply::array(it.starts.map(range).into_iter().chain(length))
        };
        let long = matches.iter().filter(|it| it.length as i64 >= self.match_length_min);
        let listed = RespReply::array(long.map(describe));
        RespReply::fields([("matches", listed), ("len", length)])
    }
}

/// The memory that `LcsOptions::reply` needs. It needs none to refuse long strings.
pub fn table_bytes(one: &[u8], other: &[u8]) -> usize {
    let cells = one.len().saturating_mul(other.len());
    if cells > CELLS_MAX { 0 } else { cells * size_of::<u16>() }
}

/// The runs of the subsequence that Redis chooses, from the last to the first.
fn matches(one: &[u8], other: &[u8]) -> Vec<LcsMatch> {
    let mut lengths = vec![0u16; one.len() * other.len()];
    // The length of the subsequence of the first `i` and `j` bytes.
    let at = |lengths: &[u16], i: usize, j: usize| match i.min(j) {
        0 => 0,
        _ => lengths[(i - 1) * other.len() + j - 1],
    };
    for (i, byte) in one.iter().enumerate() {
        for (j, other_byte) in other.iter().enumerate() {
            lengths[i * other.len() + j] = match byte == other_byte {
                true => at(&lengths, i, j) + 1,
                false => at(&lengths, i, j + 1).max(at(&lengths, i + 1, j)),
            };
        }
    }
    let mut i = one.len();
    let mut j = other.len();
    let mut matches = Vec::new();
    while i > 0 && j > 0 {
        let pairs = one[..i].iter().rev().zip(other[..j].iter().rev());
        let length = pairs.take_while(|(one, other)| one == other).count();
        if length > 0 {
            (i, j) = (i - length, j - length);
            matches.push(LcsMatch { starts: [i, j], length });
        } else if at(&lengths, i - 1, j) > at(&lengths, i, j - 1) {
            i -= 1;
        } else {
            j -= 1;
        }
    }
    matches
}

#[cfg(test)]
mod tests {
    //! Goal: the subsequence and its runs are those of Redis, and long inputs are refused.
    //! Method: the example of Redis's documentation.

    use super::*;

    #[test]
    fn runs_are_listed_from_the_end() {
        let (one, other) = (b"ohmytext", b"mynewtext");
        let runs = Vec::from_iter(matches(one, other).iter().map(|it| (it.starts, it.length)));
        assert_eq!(runs, [([4, 5], 4), ([2, 0], 2)]);
        let options = LcsOptions::default();
        assert_eq!(options.reply(one, other), RespReply::bulk("mytext"));
        assert_eq!(options.reply(b"", other), RespReply::bulk(""));
        assert!(matches!(options.reply(&[0; 5_000], &[0; 5_000]), RespReply::Error(_)));
    }
}
