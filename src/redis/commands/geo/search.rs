//! `GEOSEARCH`, `GEOSEARCHSTORE`, and their predecessors `GEORADIUS` and `GEORADIUSBYMEMBER`.

use std::ops::Range;

use bytes::Bytes;
use tandem_client::engine::ELEMENT_BYTES;
use tandem_protocol::collections::ValueKind;
use tandem_protocol::collections::sorted_set::{
    MemberRange, ScoreBound, ScoredMember, SortedSetOperation, SortedSetReply,
};

use super::geometry::{GeoPoint, GeoShape};
use super::{
    GeoProcedure, distance_reply, point, points_of, position_reply, read_index, unit_meters,
};
use crate::commands::errors::unexpected_result;
use crate::commands::procedure::{ProcedureResult, StepExecutor};
use crate::commands::set_algebra::store_members;
use crate::commands::{ParseResult, is_keyword, number, quoted, syntax_error};
use crate::resp::number::float;
use crate::resp::reply::RespReply;

/// The members of one read. A search with `ANY` stops after the read that completes its result.
const READ_MEMBERS: u64 = 4_096;

#[derive(Clone, Copy, Eq, PartialEq)]
pub enum SearchSyntax {
    Radius,
    ByMember,
    Options,
}

#[derive(Clone, Debug, PartialEq)]
enum SearchCenter {
    Point(GeoPoint),
    Member(Bytes),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum DistanceOrder {
    Ascending,
    Descending,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct GeoSearch {
    /// Both are set once the arguments are valid. The shape has the size of its unit.
    center: Option<SearchCenter>,
    area: Option<(GeoShape, f64)>,
    order: Option<DistanceOrder>,
    count: Option<usize>,
    takes_any: bool,
    with_distance: bool,
    with_hash: bool,
    with_position: bool,
    destination: Option<Bytes>,
    stores_distance: bool,
}

struct FoundMember {
    scored: ScoredMember,
    point: GeoPoint,
    distance: f64,
}

/// The destination of the last `STORE` or `STOREDIST` among the options, which start at `FIRST`.
pub fn stored_key<const FIRST: usize>(args: &[Bytes]) -> Range<usize> {
    let mut found = 0..0;
    let mut at = FIRST;
    while at + 1 < args.len() {
        if is_keyword(&args[at], "store") || is_keyword(&args[at], "storedist") {
            at += 1;
            found = at..at + 1;
        }
        at += 1;
    }
    found
}

fn length(arg: &[u8], name: &str) -> Result<f64, RespReply> {
    float(arg).ok_or_else(|| RespReply::error(format!("ERR need numeric {name}")))
}

fn circle(radius: &[u8], unit: &[u8]) -> Result<(GeoShape, f64), RespReply> {
    let radius = Some(length(radius, "radius")?).filter(|radius| *radius >= 0.0);
    let radius = radius.ok_or_else(|| RespReply::error("ERR radius cannot be negative"))?;
    unit_meters(unit).map(|unit| (GeoShape::Circle { radius: radius * unit }, unit))
}

fn rectangle(width: &[u8], height: &[u8], unit: &[u8]) -> Result<(GeoShape, f64), RespReply> {
    let (width, height) = (length(width, "width")?, length(height, "height")?);
    if width < 0.0 || height < 0.0 {
        return Err(RespReply::error("ERR height or width cannot be negative"));
    }
    unit_meters(unit)
        .map(|unit| (GeoShape::Box { width: width * unit, height: height * unit }, unit))
}

impl SearchSyntax {
    pub fn parse(self, args: &[Bytes], may_store: bool) -> ParseResult {
        let has_destination = self == SearchSyntax::Options && may_store;
        let (key, rest) =
            args[1 + usize::from(has_destination)..].split_first().expect("it has a key");
        let destination = has_destination.then(|| args[1].clone());
        let mut search = Box::new(GeoSearch { destination, ..GeoSearch::default() });
        let checked = search
            .take_arguments(self, rest, may_store)
            .and_then(|()| search.check(self, &args[0]));
        Ok(GeoProcedure::Search { key: key.clone(), search: checked.map(|()| search) }.into())
    }
}

impl GeoSearch {
    fn take_arguments(
        &mut self,
        syntax: SearchSyntax,
        args: &[Bytes],
        may_store: bool,
    ) -> Result<(), RespReply> {
        let mut rest = match (syntax, args) {
            (SearchSyntax::Radius, [longitude, latitude, radius, unit, rest @ ..]) => {
                self.center = Some(SearchCenter::Point(point(longitude, latitude)?));
                self.area = Some(circle(radius, unit)?);
                rest
            }
            (SearchSyntax::ByMember, [member, radius, unit, rest @ ..]) => {
                self.center = Some(SearchCenter::Member(member.clone()));
                self.area = Some(circle(radius, unit)?);
                rest
            }
            _ => args,
        };
        while let [option, values @ ..] = rest {
            rest = &values[self.take_option(syntax, option, values, may_store)?..];
        }
        Ok(())
    }

    /// Returns the number of values that the option has.
    fn take_option(
        &mut self,
        syntax: SearchSyntax,
        option: &[u8],
        values: &[Bytes],
        may_store: bool,
    ) -> Result<usize, RespReply> {
        let is_new = syntax == SearchSyntax::Options;
        let has_member = matches!(self.center, Some(SearchCenter::Member(_)));
        let has_point = matches!(self.center, Some(SearchCenter::Point(_)));
        let has_circle = matches!(self.area, Some((GeoShape::Circle { .. }, _)));
        let has_box = matches!(self.area, Some((GeoShape::Box { .. }, _)));
        let name = quoted(option).to_lowercase();
        match (name.as_str(), values) {
            ("withdist", _) => self.with_distance = true,
            ("withhash", _) => self.with_hash = true,
            ("withcoord", _) => self.with_position = true,
            ("any", _) => self.takes_any = true,
            ("asc", _) => self.order = Some(DistanceOrder::Ascending),
            ("desc", _) => self.order = Some(DistanceOrder::Descending),
            ("storedist", _) if is_new && may_store => self.stores_distance = true,
            ("count", [count, ..]) => {
                let count = usize::try_from(number(count)?).ok().filter(|count| *count > 0);
                self.count = Some(count.ok_or_else(|| RespReply::error("ERR COUNT must be > 0"))?);
                return Ok(1);
            }
            ("store" | "storedist", [key, ..]) if !is_new && may_store => {
                (self.destination, self.stores_distance) = (Some(key.clone()), name == "storedist");
                return Ok(1);
            }
            ("frommember", [member, ..]) if is_new && !has_point => {
                self.center = Some(SearchCenter::Member(member.clone()));
                return Ok(1);
            }
            ("fromlonlat", [longitude, latitude, ..]) if is_new && !has_member => {
                self.center = Some(SearchCenter::Point(point(longitude, latitude)?));
                return Ok(2);
            }
            ("byradius", [radius, unit, ..]) if is_new && !has_box => {
                self.area = Some(circle(radius, unit)?);
                return Ok(2);
            }
            ("bybox", [width, height, unit, ..]) if is_new && !has_circle => {
                self.area = Some(rectangle(width, height, unit)?);
                return Ok(3);
            }
            ("bypolygon", _) if is_new => {
                return Err(RespReply::error(
                    "ERR syntax error (Tandem does not have BYPOLYGON; use BYBOX)",
                ));
            }
            _ => return Err(syntax_error()),
        }
        Ok(0)
    }

    fn has_details(&self) -> bool {
        self.with_distance || self.with_hash || self.with_position
    }

    fn check(&self, syntax: SearchSyntax, name: &[u8]) -> Result<(), RespReply> {
        let is_new = syntax == SearchSyntax::Options;
        let problem = if self.destination.is_some() && self.has_details() {
            let subject = if is_new { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            format!("{subject} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")
        } else if self.center.is_none() {
            format!("exactly one of FROMMEMBER or FROMLONLAT can be specified for {}", quoted(name))
        } else if self.area.is_none() {
            format!("exactly one of BYRADIUS and BYBOX can be specified for {}", quoted(name))
        } else if self.takes_any && self.count.is_none() {
            "the ANY argument requires COUNT argument".to_owned()
        } else {
            return Ok(());
        };
        Err(RespReply::error(format!("ERR {problem}")))
    }

    pub fn run(&self, keys: &mut dyn StepExecutor, key: &Bytes, is_empty: bool) -> ProcedureResult {
        let mut found = if is_empty { Vec::new() } else { self.find(keys, key)? };
        let is_limited = self.count.is_some() && !self.takes_any;
        if let Some(order) = self.order.or(is_limited.then_some(DistanceOrder::Ascending)) {
            found.sort_by(|one, other| match order {
                DistanceOrder::Ascending => one.distance.total_cmp(&other.distance),
                DistanceOrder::Descending => other.distance.total_cmp(&one.distance),
            });
        }
        found.truncate(self.count.unwrap_or(usize::MAX));
        let Some(destination) = &self.destination else {
            return Ok(RespReply::array(found.into_iter().map(|member| self.reply(member))));
        };
        let stored = found.into_iter().map(|FoundMember { scored, distance, .. }| ScoredMember {
            score: if self.stores_distance { distance } else { scored.score },
            ..scored
        });
        store_members(keys, destination, ValueKind::SortedSet, stored.collect())
    }

    /// The members in the area, in the order of their scores.
    fn find(&self, keys: &mut dyn StepExecutor, key: &Bytes) -> ProcedureResult<Vec<FoundMember>> {
        let (center, (shape, unit)) =
            self.center.as_ref().zip(self.area).expect("they were checked");
        let center = match center {
            SearchCenter::Point(point) => *point,
            SearchCenter::Member(member) => {
                let point = points_of(keys, key, std::slice::from_ref(member))?.pop().flatten();
                point.ok_or_else(|| {
                    RespReply::error(format!("ERR member {} does not exist", quoted(member)))
                })?
            }
        };
        let wanted = self.count.filter(|_| self.takes_any).unwrap_or(usize::MAX);
        let mut found = Vec::new();
        for Range { start, end } in shape.score_ranges(center) {
            let (min, max) = (ScoreBound::Included(start as f64), ScoreBound::Excluded(end as f64));
            for offset in (0..).step_by(READ_MEMBERS as usize) {
                let range = MemberRange::Score { min, max };
                let read = SortedSetOperation::Range {
                    range,
                    is_reversed: false,
                    offset,
                    limit: READ_MEMBERS,
                };
                let SortedSetReply::Members(members) = read_index(keys, key, read)? else {
                    return Err(unexpected_result().into());
                };
                let is_last = members.len() < READ_MEMBERS as usize;
                let len_before = found.len();
                found.extend(members.into_iter().filter_map(|scored| {
                    let point = GeoPoint::of_score(scored.score);
                    Some(FoundMember {
                        distance: shape.distance(center, point)? / unit,
                        scored,
                        point,
                    })
                }));
                keys.reserve((found.len() - len_before) * self.member_bytes())?;
                if found.len() >= wanted {
                    found.truncate(wanted);
                    return Ok(found);
                }
                if is_last {
                    break;
                }
            }
        }
        Ok(found)
    }

    /// The memory of a member that was found, and of its reply.
    fn member_bytes(&self) -> usize {
        let is_described = self.has_details() && self.count.is_none();
        size_of::<FoundMember>() + ELEMENT_BYTES * if is_described { 7 } else { 1 }
    }

    fn reply(&self, FoundMember { scored, point, distance }: FoundMember) -> RespReply {
        if !self.has_details() {
            return RespReply::Bulk(scored.member);
        }
        let fields = [
            Some(RespReply::Bulk(scored.member)),
            self.with_distance.then(|| distance_reply(distance)),
            self.with_hash.then_some(RespReply::Integer(scored.score as i64)),
            self.with_position.then(|| position_reply(point)),
        ];
        RespReply::array(fields.into_iter().flatten())
    }
}
