//! `SORT` and `SORT_RO`.

use std::cmp::Ordering;
use std::ops::Range;

use bytes::Bytes;
use tandem_client::engine::ELEMENT_BYTES;
use tandem_protocol::collections::hash::{HashOperation, HashReply};
use tandem_protocol::collections::list::{ListEnd, ListOperation, ListReply};
use tandem_protocol::collections::set::{SetOperation, SetReply};
use tandem_protocol::collections::sorted_set::{MemberRange, SortedSetOperation, SortedSetReply};
use tandem_protocol::collections::{Operation, OperationReply, ValueKind};
use tandem_protocol::system::RESERVED_PREFIX;

use super::CommandFlag::ReadsUndeclaredKeys;
use super::errors::{unexpected_result, wrong_type};
use super::parsed::{AtomicCommand, ParsedCommand};
use super::procedure::{ProcedureResult, StepExecutor};
use super::table::{ONE, read, write};
use super::{CommandSpec, ParseResult, is_keyword, number, syntax_error};
use crate::resp::number::float;
use crate::resp::reply::RespReply;

pub const COMMANDS: &[CommandSpec] = &[
    write("sort", -2, ONE, |args| sort(args, true))
        .with_movable_keys(stored_key)
        .with(ReadsUndeclaredKeys),
    read("sort_ro", -2, ONE, |args| sort(args, false)).with(ReadsUndeclaredKeys),
];

#[derive(Clone, Debug, Default, PartialEq)]
pub struct SortProcedure {
    key: Bytes,
    /// Produces the key that has an element's weight.
    by: Option<KeyPattern>,
    /// `BY` has had a pattern without `*`.
    is_unsorted: bool,
    gets: Vec<KeyPattern>,
    offset: usize,
    count: Option<usize>,
    is_descending: bool,
    is_alphabetic: bool,
    destination: Option<Bytes>,
}

#[derive(Clone, Debug, PartialEq)]
enum KeyPattern {
    /// `#`.
    Element,
    /// `PREFIX*SUFFIX` or `PREFIX*SUFFIX->FIELD`.
    Key { prefix: Bytes, suffix: Bytes, field: Option<Bytes> },
    /// It has no `*`, and so no value.
    Constant,
}

fn sort(args: &[Bytes], may_store: bool) -> ParseResult {
    let mut sort = SortProcedure { key: args[1].clone(), ..SortProcedure::default() };
    let mut options = args[2..].iter();
    while let Some(option) = options.next() {
        let is = |name| is_keyword(option, name);
        let mut value = || options.next().ok_or_else(syntax_error);
        match () {
            () if is("asc") || is("desc") => sort.is_descending = is("desc"),
            () if is("alpha") => sort.is_alphabetic = true,
            () if is("limit") => {
                let offset = value()?;
                let count = value()?;
                sort.offset = number(offset)?.try_into().unwrap_or(0);
                sort.count = number(count)?.try_into().ok();
            }
            () if is("store") && may_store => sort.destination = Some(value()?.clone()),
            () if is("get") => sort.gets.push(KeyPattern::parse(value()?)),
            () if is("by") => match KeyPattern::parse(value()?) {
                pattern @ KeyPattern::Key { .. } => sort.by = Some(pattern),
                KeyPattern::Element | KeyPattern::Constant => sort.is_unsorted = true,
            },
            () => return Err(syntax_error()),
        }
    }
    Ok(ParsedCommand::Atomic(AtomicCommand::Sort(Box::new(sort))))
}

/// The destination of the last `STORE`.
fn stored_key(args: &[Bytes]) -> Range<usize> {
    let mut found = 0..0;
    let mut at = 2;
    while at + 1 < args.len() {
        let is = |name| is_keyword(&args[at], name);
        if is("store") {
            found = at + 1..at + 2;
        }
        at += if is("limit") { 3 } else { 1 + usize::from(is("store") || is("by") || is("get")) };
    }
    found
}

impl KeyPattern {
    fn parse(pattern: &Bytes) -> KeyPattern {
        let Some(star) = memchr::memchr(b'*', pattern) else {
            return if pattern == "#" { KeyPattern::Element } else { KeyPattern::Constant };
        };
        let prefix = pattern.slice(..star);
        let rest = pattern.slice(star + 1..);
        match memchr::memmem::find(&rest, b"->").filter(|arrow| arrow + 2 < rest.len()) {
            Some(arrow) => KeyPattern::Key {
                prefix,
                suffix: rest.slice(..arrow),
                field: Some(rest.slice(arrow + 2..)),
            },
            None => KeyPattern::Key { prefix, suffix: rest, field: None },
        }
    }

    /// The value for each element. A key of another type has none.
    fn values(
        &self,
        keys: &mut dyn StepExecutor,
        elements: &[Bytes],
    ) -> ProcedureResult<Vec<Option<Bytes>>> {
        let (prefix, suffix, field) = match self {
            KeyPattern::Element => return Ok(elements.iter().cloned().map(Some).collect()),
            KeyPattern::Constant => return Ok(vec![None; elements.len()]),
            KeyPattern::Key { prefix, suffix, field } => (prefix, suffix, field),
        };
        let names =
            elements.iter().map(|element| Bytes::from([&prefix[..], element, suffix].concat()));
        // In database 0, such a name would be a key of another database, or none at all.
        let names = Vec::from_iter(names.map(|name| {
            Some(name).filter(|it| !it.is_empty() && !it.starts_with(RESERVED_PREFIX))
        }));
        keys.announce(names.iter().flatten().cloned().collect())?;
        let mut value_of = |name: &Bytes| -> ProcedureResult<Option<Bytes>> {
            let get = field.clone().map(|field| Operation::Hash(HashOperation::Get(vec![field])));
            let value = match get.map(|get| keys.collection(name, &get)).transpose()? {
                None => keys.get(name)?.unwrap_or_default(),
                Some(Ok(OperationReply::Hash(HashReply::Values(mut all)))) => all.pop().flatten(),
                Some(_) => None,
            };
            keys.reserve(value.as_ref().map_or(0, Bytes::len))?;
            Ok(value)
        };
        names.iter().map(|name| name.as_ref().map_or(Ok(None), &mut value_of)).collect()
    }

    fn bytes(&self) -> usize {
        match self {
            KeyPattern::Key { prefix, suffix, .. } => prefix.len() + suffix.len(),
            KeyPattern::Element | KeyPattern::Constant => 0,
        }
    }
}

impl SortProcedure {
    pub fn run(&self, keys: &mut dyn StepExecutor) -> ProcedureResult {
        let kind = keys.stat(&self.key)?.map_or(ValueKind::List, |metadata| metadata.kind);
        let elements = if self.is_unsorted && kind != ValueKind::Set {
            self.read_window(keys, kind)?
        } else {
            let mut elements = read_ranks(keys, &self.key, kind, 0, -1)?;
            if !self.is_unsorted {
                keys.reserve(expanded_bytes(&elements, self.by.as_slice()))?;
                elements = self.sorted(keys, elements)?;
            } else {
                // A set has no order of its own. Redis sorts it too, in scripts and for `STORE`.
                elements.sort_unstable_by(|one, other| self.directed(one.cmp(other)));
            }
            elements.into_iter().skip(self.offset).take(self.count.unwrap_or(usize::MAX)).collect()
        };
        keys.reserve(expanded_bytes(&elements, &self.gets))?;
        if self.destination.is_some() {
            // Storing a list takes further copies. Reserving them now refuses the command early.
            keys.reserve(ELEMENT_BYTES.saturating_mul(elements.len() * self.gets.len().max(1)))?;
        }
        let patterns = if self.gets.is_empty() { &[KeyPattern::Element][..] } else { &self.gets };
        let columns = patterns.iter().map(|pattern| pattern.values(keys, &elements));
        let columns = columns.collect::<ProcedureResult<Vec<_>>>()?;
        let values =
            (0..elements.len()).flat_map(|row| columns.iter().map(move |it| it[row].clone()));
        let Some(destination) = &self.destination else {
            return Ok(RespReply::array(values.map(RespReply::value)));
        };
        let values = Vec::from_iter(values.map(Option::unwrap_or_default));
        drop((columns, elements));
        let count = values.len() as i64;
        keys.delete(destination)?;
        if count > 0 {
            keys.collection(
                destination,
                &Operation::List(ListOperation::push(ListEnd::Right, values)),
            )??;
        }
        Ok(RespReply::Integer(count))
    }

    /// Reads only the elements that `LIMIT` selects, in their own order.
    fn read_window(
        &self,
        keys: &mut dyn StepExecutor,
        kind: ValueKind,
    ) -> ProcedureResult<Vec<Bytes>> {
        let first = self.offset as i64;
        let last = self.count.map_or(i64::MAX, |count| first.saturating_add(count as i64)) - 1;
        let (start, stop) = match self.is_descending {
            _ if last < first => (1, 0),
            true => (-1 - last, -1 - first),
            false => (first, last),
        };
        let mut elements = read_ranks(keys, &self.key, kind, start, stop)?;
        if self.is_descending {
            elements.reverse();
        }
        Ok(elements)
    }

    fn sorted(
        &self,
        keys: &mut dyn StepExecutor,
        elements: Vec<Bytes>,
    ) -> ProcedureResult<Vec<Bytes>> {
        let weights = self.by.as_ref().unwrap_or(&KeyPattern::Element).values(keys, &elements)?;
        if self.is_alphabetic {
            let mut pairs = Vec::from_iter(weights.into_iter().zip(elements));
            pairs.sort_by(|one, other| self.directed(one.0.cmp(&other.0)));
            return Ok(pairs.into_iter().map(|(_, element)| element).collect());
        }
        let score = |weight: Option<Bytes>| match weight.as_deref().map(<[u8]>::trim_ascii_start) {
            _ if weight.as_ref().is_none_or(Bytes::is_empty) => Some(0.0),
            // Adding zero turns -0 into 0.
            text => float(text?).map(|score| score + 0.0),
        };
        let scores = weights.into_iter().map(score).collect::<Option<Vec<_>>>();
        let scores = scores.ok_or_else(|| {
            RespReply::error("ERR One or more scores can't be converted into double")
        })?;
        let mut pairs = Vec::from_iter(scores.into_iter().zip(elements));
        pairs.sort_unstable_by(|one, other| {
            self.directed(one.0.total_cmp(&other.0).then_with(|| one.1.cmp(&other.1)))
        });
        Ok(pairs.into_iter().map(|(_, element)| element).collect())
    }

    fn directed(&self, order: Ordering) -> Ordering {
        if self.is_descending { order.reverse() } else { order }
    }
}

/// A set has no ranks, so all of its members are read.
fn read_ranks(
    keys: &mut dyn StepExecutor,
    key: &Bytes,
    kind: ValueKind,
    start: i64,
    stop: i64,
) -> ProcedureResult<Vec<Bytes>> {
    let read = match kind {
        ValueKind::List => Operation::List(ListOperation::Range { start, stop }),
        ValueKind::Set => Operation::Set(SetOperation::Members),
        ValueKind::SortedSet => {
            let range = MemberRange::Rank { start, stop };
            Operation::SortedSet(SortedSetOperation::Range {
                range,
                is_reversed: false,
                offset: 0,
                limit: u64::MAX,
            })
        }
        _ => return Err(wrong_type().into()),
    };
    match keys.collection(key, &read)?? {
        OperationReply::List(ListReply::Elements(elements))
        | OperationReply::Set(SetReply::Members(elements)) => Ok(elements),
        OperationReply::SortedSet(SortedSetReply::Members(members)) => {
            Ok(members.into_iter().map(|it| it.member).collect())
        }
        _ => Err(unexpected_result().into()),
    }
}

/// The memory of one name or value for each element and pattern. A short command can ask for the
/// product of many elements and many or long patterns.
fn expanded_bytes(elements: &[Bytes], patterns: &[KeyPattern]) -> usize {
    let element_bytes: usize = elements.iter().map(|it| it.len() + ELEMENT_BYTES).sum();
    let bytes = patterns.iter().map(|pattern| {
        element_bytes.saturating_add(pattern.bytes().saturating_mul(elements.len()))
    });
    bytes.fold(0, usize::saturating_add)
}
