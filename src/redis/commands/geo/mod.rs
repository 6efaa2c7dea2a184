//! The geospatial commands. An index is a sorted set whose scores are positions, as in Redis.

mod geometry;
mod search;

use bytes::Bytes;
use tandem_protocol::collections::sorted_set::{
    ScoreCondition, ScoredMember, SortedSetOperation, SortedSetReply,
};
use tandem_protocol::collections::{Operation, OperationReply};

use self::geometry::GeoPoint;
use self::search::{GeoSearch, SearchSyntax, stored_key};
use super::collections::{CollectionFormat, collection};
use super::errors::unexpected_result;
use super::parsed::{AtomicCommand, ParsedCommand};
use super::procedure::{ProcedureResult, StepExecutor};
use super::sorted_sets::SortedSetFormat;
use super::table::{ONE, TWO, read, write};
use super::{CommandSpec, ParseResult, choice, is_keyword, syntax_error};
use crate::resp::number::float;
use crate::resp::reply::RespReply;

pub const COMMANDS: &[CommandSpec] = &[
    write("geoadd", -5, ONE, geoadd),
    read("geodist", -4, ONE, geodist),
    read("geohash", -2, ONE, |args| lookup(args, &args[2..], GeoLookup::Hashes)),
    read("geopos", -2, ONE, |args| lookup(args, &args[2..], GeoLookup::Positions)),
    write("georadius", -6, ONE, |args| SearchSyntax::Radius.parse(args, true))
        .with_movable_keys(stored_key::<6>),
    read("georadius_ro", -6, ONE, |args| SearchSyntax::Radius.parse(args, false)),
    write("georadiusbymember", -5, ONE, |args| SearchSyntax::ByMember.parse(args, true))
        .with_movable_keys(stored_key::<5>),
    read("georadiusbymember_ro", -5, ONE, |args| SearchSyntax::ByMember.parse(args, false)),
    read("geosearch", -7, ONE, |args| SearchSyntax::Options.parse(args, false)),
    write("geosearchstore", -8, TWO, |args| SearchSyntax::Options.parse(args, true)),
];

#[derive(Clone, Debug, PartialEq)]
pub enum GeoProcedure {
    Lookup {
        key: Bytes,
        members: Vec<Bytes>,
        output: GeoLookup,
    },
    /// Redis reports an invalid argument only after a key of the wrong type.
    Search {
        key: Bytes,
        search: Result<Box<GeoSearch>, RespReply>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum GeoLookup {
    Positions,
    Hashes,
    Distance { unit_meters: f64 },
}

impl From<GeoProcedure> for ParsedCommand {
    fn from(procedure: GeoProcedure) -> ParsedCommand {
        ParsedCommand::Atomic(AtomicCommand::Geo(procedure))
    }
}

fn geoadd(args: &[Bytes]) -> ParseResult {
    let is_option = |arg: &&Bytes| ["nx", "xx", "ch"].iter().any(|name| is_keyword(arg, name));
    let (options, rest) = args[2..].split_at(args[2..].iter().take_while(is_option).count());
    let [only_new, only_existing, counts_updates] =
        ["nx", "xx", "ch"].map(|name| options.iter().any(|arg| is_keyword(arg, name)));
    let (triples @ [_, ..], []) = rest.as_chunks() else { return Err(syntax_error()) };
    if only_new && only_existing {
        return Err(syntax_error());
    }
    let scored = |[longitude, latitude, member]: &[Bytes; 3]| {
        Ok(ScoredMember {
            member: member.clone(),
            score: point(longitude, latitude)?.score() as f64,
        })
    };
    let members = triples.iter().map(scored).collect::<Result<_, RespReply>>()?;
    let condition = ScoreCondition { only_new, only_existing, ..ScoreCondition::default() };
    let format = if counts_updates { SortedSetFormat::Changed } else { SortedSetFormat::Plain };
    let add = Operation::SortedSet(SortedSetOperation::Add { members, condition });
    collection(args, add, CollectionFormat::SortedSet(format))
}

fn geodist(args: &[Bytes]) -> ParseResult {
    let unit_meters = match &args[4..] {
        [] => 1.0,
        [unit] => unit_meters(unit)?,
        _ => return Err(syntax_error()),
    };
    lookup(args, &args[2..4], GeoLookup::Distance { unit_meters })
}

fn lookup(args: &[Bytes], members: &[Bytes], output: GeoLookup) -> ParseResult {
    Ok(GeoProcedure::Lookup { key: args[1].clone(), members: members.to_vec(), output }.into())
}

fn point(longitude: &[u8], latitude: &[u8]) -> Result<GeoPoint, RespReply> {
    let degrees = float(longitude).zip(float(latitude));
    let (longitude, latitude) =
        degrees.ok_or_else(|| RespReply::error("ERR value is not a valid float"))?;
    Some(GeoPoint { longitude, latitude }).filter(|point| point.is_valid()).ok_or_else(|| {
        RespReply::error(format!(
            "ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}"
        ))
    })
}

fn unit_meters(arg: &[u8]) -> Result<f64, RespReply> {
    let units = [("m", 1.0), ("km", 1_000.0), ("ft", 0.3048), ("mi", 1_609.34)];
    choice(arg, &units)
        .ok_or_else(|| RespReply::error("ERR unsupported unit provided. please use M, KM, FT, MI"))
}

fn distance_reply(distance: f64) -> RespReply {
    RespReply::bulk(format!("{distance:.4}"))
}

fn position_reply(point: GeoPoint) -> RespReply {
    RespReply::Array(vec![RespReply::Double(point.longitude), RespReply::Double(point.latitude)])
}

fn read_index(
    keys: &mut dyn StepExecutor,
    key: &Bytes,
    read: SortedSetOperation,
) -> ProcedureResult<SortedSetReply> {
    match keys.collection(key, &Operation::SortedSet(read))?? {
        OperationReply::SortedSet(reply) => Ok(reply),
        _ => Err(unexpected_result().into()),
    }
}

fn points_of(
    keys: &mut dyn StepExecutor,
    key: &Bytes,
    members: &[Bytes],
) -> ProcedureResult<Vec<Option<GeoPoint>>> {
    match read_index(keys, key, SortedSetOperation::Scores(members.to_vec()))? {
        SortedSetReply::Scores(scores) => {
            Ok(scores.iter().map(|it| it.map(GeoPoint::of_score)).collect())
        }
        _ => Err(unexpected_result().into()),
    }
}

impl GeoProcedure {
    pub fn run(&self, keys: &mut dyn StepExecutor) -> ProcedureResult {
        let (points, output) = match self {
            GeoProcedure::Lookup { key, members, output } => {
                (points_of(keys, key, members)?, output)
            }
            GeoProcedure::Search { key, search } => {
                let is_empty =
                    read_index(keys, key, SortedSetOperation::Len)? == SortedSetReply::Count(0);
                return search.as_ref().map_err(RespReply::clone)?.run(keys, key, is_empty);
            }
        };
        let each = |reply: fn(GeoPoint) -> RespReply, missing: RespReply| {
            RespReply::array(points.iter().map(|point| point.map_or(missing.clone(), reply)))
        };
        Ok(match (output, &points[..]) {
            (GeoLookup::Positions, _) => each(position_reply, RespReply::NullArray),
            (GeoLookup::Hashes, _) => {
                each(|point| RespReply::bulk(point.geohash()), RespReply::Null)
            }
            (GeoLookup::Distance { unit_meters }, [Some(one), Some(other)]) => {
                distance_reply(one.meters_to(*other) / unit_meters)
            }
            (GeoLookup::Distance { .. }, _) => RespReply::Null,
        })
    }
}
