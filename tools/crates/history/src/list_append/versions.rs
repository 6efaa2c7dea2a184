//! Recovers the order of each list's appends from the reads, and the dependencies that follow.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::graph::{Dependency, DependencyGraph};
use super::{ListAnomaly, ListOperation, ListOutcome, ListTransaction};

/// The version order of every list.
pub(super) struct VersionOrders<'a>(BTreeMap<u64, VersionOrder<'a>>);

#[derive(Default)]
struct VersionOrder<'a> {
    /// The longest read, of which all others are prefixes, and its transaction.
    elements: &'a [u64],
    reader: usize,
    appends: HashMap<u64, Append>,
    /// The transactions that precede all appends that no read has seen.
    at_end: BTreeSet<usize>,
}

#[derive(Clone, Copy)]
struct Append {
    writer: usize,
    /// The neighbours among the writer's appends to this list.
    previous: Option<u64>,
    is_last: bool,
    is_seen: bool,
}

impl<'a> VersionOrders<'a> {
    pub fn of(history: &'a [ListTransaction]) -> Result<VersionOrders<'a>, ListAnomaly> {
        let mut orders = BTreeMap::<u64, VersionOrder<'a>>::new();
        for (index, transaction) in history.iter().enumerate() {
            let mut last_appends = HashMap::new();
            for operation in &transaction.operations {
                match *operation {
                    ListOperation::Append { key, element } => {
                        let appends = &mut orders.entry(key).or_default().appends;
                        let previous = last_appends.insert(key, element);
                        if let Some(earlier) = previous.and_then(|it| appends.get_mut(&it)) {
                            earlier.is_last = false;
                        }
                        let append =
                            Append { writer: index, previous, is_last: true, is_seen: false };
                        assert!(appends.insert(element, append).is_none(), "elements are unique");
                    }
                    ListOperation::Read { key, ref list } if transaction.is_committed() => {
                        let order = orders.entry(key).or_default();
                        if list.iter().zip(order.elements).any(|(one, other)| one != other) {
                            return Err(ListAnomaly::IncompatibleOrder {
                                key,
                                readers: [order.reader, index],
                            });
                        }
                        if list.len() > order.elements.len() {
                            (order.elements, order.reader) = (list, index);
                        }
                    }
                    ListOperation::Read { .. } => {}
                }
            }
        }
        Ok(VersionOrders(orders))
    }

    pub fn add_dependencies(
        mut self,
        history: &[ListTransaction],
        graph: &mut DependencyGraph,
    ) -> Result<(), ListAnomaly> {
        for (&key, order) in &mut self.0 {
            order.add_write_order(key, history, graph)?;
        }
        for (reader, transaction) in history.iter().enumerate().filter(|(_, it)| it.is_committed())
        {
            for (key, list) in external_reads(reader, transaction)? {
                let order = self.0.get_mut(&key).expect("every committed read has an order");
                order.add_read(key, reader, list, graph)?;
            }
        }
        self.0.iter().for_each(|(&key, order)| order.add_unseen_appends(key, history, graph));
        Ok(())
    }
}

/// The state of each list before the transaction, as far as the transaction has read it.
fn external_reads(
    reader: usize,
    transaction: &ListTransaction,
) -> Result<BTreeMap<u64, &[u64]>, ListAnomaly> {
    let (mut reads, mut appended) = (BTreeMap::new(), HashMap::<u64, Vec<u64>>::new());
    for operation in &transaction.operations {
        match *operation {
            ListOperation::Append { key, element } => {
                appended.entry(key).or_default().push(element)
            }
            ListOperation::Read { key, ref list } => {
                let before = list.strip_suffix(appended.get(&key).map_or(&[][..], Vec::as_slice));
                if before.is_none_or(|before| *reads.entry(key).or_insert(before) != before) {
                    return Err(ListAnomaly::InternalRead { key, reader });
                }
            }
        }
    }
    Ok(reads)
}

impl VersionOrder<'_> {
    fn add_write_order(
        &mut self,
        key: u64,
        history: &[ListTransaction],
        graph: &mut DependencyGraph,
    ) -> Result<(), ListAnomaly> {
        let (reader, mut last) = (self.reader, None::<(u64, Append)>);
        for &element in self.elements {
            let Some(append) = self.appends.get_mut(&element).filter(|it| !it.is_seen) else {
                return Err(ListAnomaly::ForeignElement { key, element, reader });
            };
            append.is_seen = true;
            let writer = append.writer;
            if history[writer].outcome == ListOutcome::Aborted {
                return Err(ListAnomaly::AbortedRead { key, reader, writer });
            }
            // The appends of one transaction are adjacent.
            let unfinished = last.filter(|(_, it)| !it.is_last);
            if append.previous != unfinished.map(|(element, _)| element) {
                let writer = unfinished.map_or(writer, |(_, it)| it.writer);
                return Err(ListAnomaly::IntermediateRead { key, reader, writer });
            }
            if let Some((_, earlier)) = last {
                graph.add(earlier.writer, writer, Dependency::WriteWrite(key));
            }
            last = Some((element, *append));
        }
        self.at_end.extend(last.map(|(_, it)| it.writer));
        Ok(())
    }

    fn add_read(
        &mut self,
        key: u64,
        reader: usize,
        list: &[u64],
        graph: &mut DependencyGraph,
    ) -> Result<(), ListAnomaly> {
        if let Some(&Append { writer, is_last, .. }) = list.last().map(|it| &self.appends[it]) {
            if writer == reader {
                return Err(ListAnomaly::InternalRead { key, reader });
            }
            if !is_last {
                return Err(ListAnomaly::IntermediateRead { key, reader, writer });
            }
            graph.add(writer, reader, Dependency::WriteRead(key));
        }
        match self.elements.get(list.len()) {
            Some(next) => graph.add(reader, self.appends[next].writer, Dependency::ReadWrite(key)),
            None => drop(self.at_end.insert(reader)),
        }
        Ok(())
    }

    /// The appends that no read has seen follow the end of the list, in an unknown order. They
    /// include those of a transaction with an unknown outcome that was seen in another list.
    fn add_unseen_appends(
        &self,
        key: u64,
        history: &[ListTransaction],
        graph: &mut DependencyGraph,
    ) {
        let unseen = self.appends.values().filter(|it| !it.is_seen).map(|it| it.writer);
        let writers: BTreeSet<usize> =
            unseen.filter(|&it| history[it].outcome != ListOutcome::Aborted).collect();
        let (end, missed) = (graph.add_junction(), Dependency::ReadWrite(key));
        for &earlier in &self.at_end {
            if writers.contains(&earlier) {
                writers.iter().for_each(|&writer| graph.add(earlier, writer, missed));
            } else {
                graph.add(earlier, end, missed);
            }
        }
        writers.iter().for_each(|&writer| graph.add(end, writer, missed));
    }
}
