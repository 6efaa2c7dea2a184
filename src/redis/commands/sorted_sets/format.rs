//! Converts the replies of operations on sorted sets to Redis replies.

use tandem_protocol::collections::sorted_set::{ScoredMember, SortedSetReply};

use crate::commands::elements::{count_reply, scan_reply};
use crate::resp::reply::{RespReply, double_text};

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SortedSetFormat {
    /// The reply as it is. Members and ranks have no scores.
    Plain,
    /// Only the first member or score.
    First,
    /// Each member or rank is followed by its score, in one array.
    Flat,
    /// Pairs of a member and its score, which RESP2 flattens.
    Pairs,
    /// Counts updated members as well as new ones.
    Changed,
}

impl SortedSetFormat {
    #[must_use]
    pub fn reply(self, reply: SortedSetReply) -> RespReply {
        let score = |score: Option<f64>| score.map_or(RespReply::Null, RespReply::Double);
        let is_flat = self == SortedSetFormat::Flat;
        match reply {
            SortedSetReply::Count(count) => count_reply(count),
            SortedSetReply::Scores(scores) if self == SortedSetFormat::First => {
                score(scores.first().copied().flatten())
            }
            SortedSetReply::Scores(scores) => RespReply::array(scores.into_iter().map(score)),
            SortedSetReply::Rank(found) if is_flat => found.map_or(RespReply::NullArray, |it| {
                RespReply::Array(vec![count_reply(it.0), RespReply::Double(it.1)])
            }),
            SortedSetReply::Rank(found) => found.map_or(RespReply::Null, |it| count_reply(it.0)),
            SortedSetReply::Members(members) => self.members(members),
            SortedSetReply::Page { cursor, members } if is_flat => {
                let items = |it: ScoredMember| [it.member, double_text(it.score).into()];
                scan_reply(cursor, members.into_iter().flat_map(items))
            }
            SortedSetReply::Page { cursor, members } => {
                scan_reply(cursor, members.into_iter().map(|it| it.member))
            }
            SortedSetReply::Added { added, updated } if self == SortedSetFormat::Changed => {
                count_reply(added.saturating_add(updated))
            }
            SortedSetReply::Added { added, .. } => count_reply(added),
            SortedSetReply::Score(new) => score(new),
            SortedSetReply::NotANumber => {
                RespReply::error("ERR resulting score is not a number (NaN)")
            }
        }
    }

    #[must_use]
    pub fn members(self, members: Vec<ScoredMember>) -> RespReply {
        let mut pairs =
            members.into_iter().map(|it| (RespReply::Bulk(it.member), RespReply::Double(it.score)));
        match self {
            SortedSetFormat::First => pairs.next().map_or(RespReply::Null, |it| it.0),
            SortedSetFormat::Flat => RespReply::array(pairs.flat_map(|it| [it.0, it.1])),
            SortedSetFormat::Pairs => RespReply::Pairs(pairs.collect()),
            _ => RespReply::array(pairs.map(|it| it.0)),
        }
    }
}
