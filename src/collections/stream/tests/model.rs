//! Goal: every operation does what it would do to sorted maps, and an export can be imported.
//! Method: seeded random operations with pages of four entries. Each reply, and the whole state
//! after every fifth, is compared with a model.

use std::collections::BTreeMap;

use super::*;

#[derive(Default)]
struct StreamModel {
    entries: BTreeMap<StreamId, Vec<(Bytes, Bytes)>>,
    groups: BTreeMap<Bytes, GroupModel>,
}

#[derive(Debug, Default, PartialEq)]
struct GroupModel {
    last_id: StreamId,
    pending: BTreeMap<StreamId, PendingEntry>,
}

struct StreamDice(u64);

impl StreamDice {
    fn below(&mut self, end: u64) -> u64 {
        self.0 += 1;
        xxhash_rust::xxh3::xxh3_64(&self.0.to_le_bytes()) % end
    }

    /// Some names are prefixes of others.
    fn name(&mut self, choices: u64) -> Bytes {
        ["a", "ab", "", "a\0", "b"][self.below(choices) as usize].into()
    }

    fn operation(&mut self, now: u64) -> StreamOperation {
        use StreamOperation as Op;
        let (group, consumer, count) = (self.name(2), self.name(5), self.below(12) + 1);
        let ids: Vec<_> = (0..40).map(|_| id(now.saturating_sub(self.below(120)))).collect();
        let (range, min_idle) = (StreamIdRange { first: ids[0], last: ids[1] }, self.below(40));
        let flag = self.below(3) == 0;
        let output = if self.below(2) == 0 { ClaimOutput::Ids } else { ClaimOutput::Entries };
        match self.below(60) {
            0 if flag => Op::DestroyGroup { group },
            1 => Op::SetGroupId { group, start: GroupStart::After(ids[0]), entries_read: None },
            2 => Op::DeleteConsumer { group, consumer },
            3 => Op::Delete(ids[..6].to_vec()),
            4 => {
                let threshold =
                    if flag { TrimThreshold::MinId(ids[0]) } else { TrimThreshold::MaxLen(50) };
                Op::Trim(StreamTrim { threshold, is_approximate: false, limit: u64::MAX })
            }
            5..8 => create_group(group),
            8..11 => Op::Range { ids: range, count, is_reversed: flag },
            11..13 => Op::Acknowledge { group, ids },
            13..23 => Op::ReadGroup(StreamGroupRead {
                group,
                consumer,
                pending_after: flag.then_some(ids[0]),
                count,
                is_acknowledged: min_idle < 4,
                now,
            }),
            23..26 => Op::Claim(StreamClaim {
                group,
                consumer,
                min_idle: min_idle.saturating_sub(10),
                ids,
                delivery_time: None,
                delivery_count: None,
                is_forced: flag,
                last_id: None,
                output,
                now,
            }),
            26..29 => {
                let start = ids[0];
                Op::AutoClaim(StreamAutoClaim {
                    group,
                    consumer,
                    min_idle,
                    start,
                    count,
                    output,
                    now,
                })
            }
            29..33 => Op::Pending(StreamPendingQuery {
                group,
                consumer: flag.then_some(consumer),
                ids: range,
                delivered_until: Some(now.saturating_sub(min_idle)),
                count,
            }),
            _ => Op::Add {
                id: NewEntryId::Automatic { now },
                fields: (0..=count % 3).map(|_| (self.name(5), self.name(5))).collect(),
                creates_stream: true,
                trim: None,
            },
        }
    }
}

impl GroupModel {
    fn set(&mut self, id: StreamId, consumer: &Bytes, delivery_time: u64, delivery_count: u64) {
        let consumer = consumer.clone();
        self.pending.insert(id, PendingEntry { id, consumer, delivery_time, delivery_count });
    }
}

fn remove_where<V>(
    map: &mut BTreeMap<StreamId, V>,
    mut is_removed: impl FnMut(&StreamId, &V) -> bool,
) -> StreamReply {
    let len = map.len();
    map.retain(|id, value| !is_removed(id, value));
    StreamReply::Count((len - map.len()) as u64)
}

impl StreamModel {
    fn run(&mut self, operation: &StreamOperation) -> Option<StreamReply> {
        use StreamOperation as Op;
        let StreamModel { entries, groups } = self;
        let entry = |id: StreamId, output| {
            let fields = entries.get(&id).filter(|_| output == ClaimOutput::Entries);
            StreamEntry { id, fields: fields.cloned().unwrap_or_default() }
        };
        Some(match operation {
            Op::Add { id: NewEntryId::Automatic { now }, fields, .. } => {
                entries.insert(id(*now), fields.clone());
                StreamReply::Added { id: id(*now), trimmed: 0 }
            }
            Op::Delete(ids) => remove_where(entries, |id, _| ids.contains(id)),
            Op::Trim(trim) => {
                let first = match trim.threshold {
                    TrimThreshold::MinId(id) => Some(id),
                    TrimThreshold::MaxLen(len) => {
                        entries.keys().nth_back(len as usize - 1).copied()
                    }
                };
                remove_where(entries, |id, _| Some(*id) < first)
            }
            Op::Range { ids, count, is_reversed } => {
                let mut ids = Vec::from_iter(entries.keys().filter(|it| contains(*ids, **it)));
                if *is_reversed {
                    ids.reverse();
                }
                ids.truncate(*count as usize);
                StreamReply::Entries(
                    ids.iter().map(|it| entry(**it, ClaimOutput::Entries)).collect(),
                )
            }
            Op::CreateGroup { group, .. } if groups.contains_key(group) => {
                StreamReply::Failed(StreamFailure::GroupExists)
            }
            Op::CreateGroup { group, .. } => {
                groups.insert(group.clone(), GroupModel::default());
                StreamReply::Done
            }
            Op::DestroyGroup { group } => StreamReply::Count(groups.remove(group).is_some().into()),
            Op::SetGroupId { group, start: GroupStart::After(id), .. } => {
                groups.get_mut(group)?.last_id = *id;
                StreamReply::Done
            }
            Op::DeleteConsumer { group, consumer } => {
                remove_where(&mut groups.get_mut(group)?.pending, |_, it| it.consumer == consumer)
            }
            Op::Acknowledge { group, ids } => {
                remove_where(&mut groups.get_mut(group)?.pending, |id, _| ids.contains(id))
            }
            Op::ReadGroup(read) => {
                let group = groups.get_mut(&read.group)?;
                let mut ids: Vec<StreamId> = match read.pending_after {
                    Some(after) => {
                        let own = group.pending.values().filter(|it| it.consumer == read.consumer);
                        own.map(|it| it.id).filter(|it| *it > after).collect()
                    }
                    None => entries.keys().copied().filter(|it| *it > group.last_id).collect(),
                };
                ids.truncate(read.count as usize);
                for &id in ids.iter().filter(|it| entries.contains_key(it)) {
                    if read.pending_after.is_some() {
                        let count = group.pending[&id].delivery_count + 1;
                        group.set(id, &read.consumer, read.now, count);
                        continue;
                    }
                    group.last_id = id;
                    if !read.is_acknowledged {
                        group.set(id, &read.consumer, read.now, 1);
                    }
                }
                StreamReply::Entries(
                    ids.iter().map(|it| entry(*it, ClaimOutput::Entries)).collect(),
                )
            }
            Op::Claim(claim) => {
                let (group, mut claimed) = (groups.get_mut(&claim.group)?, Vec::new());
                for &id in &claim.ids {
                    let count = match group.pending.get(&id) {
                        _ if !entries.contains_key(&id) => {
                            group.pending.remove(&id);
                            continue;
                        }
                        Some(it) if claim.now - it.delivery_time >= claim.min_idle => {
                            it.delivery_count
                        }
                        None if claim.is_forced => 1,
                        _ => continue,
                    };
                    let count = count + u64::from(claim.output == ClaimOutput::Entries);
                    group.set(id, &claim.consumer, claim.now, count);
                    claimed.push(entry(id, claim.output));
                }
                StreamReply::Entries(claimed)
            }
            Op::AutoClaim(claim) => {
                let group = groups.get_mut(&claim.group)?;
                let (mut claimed, mut deleted, mut next) = (Vec::new(), Vec::new(), StreamId::ZERO);
                for (attempt, (&id, it)) in (0..).zip(group.pending.clone().range(claim.start..)) {
                    let count = (claimed.len() + deleted.len()) as u64;
                    if count == claim.count || attempt == 10 * claim.count {
                        next = id;
                        break;
                    } else if !entries.contains_key(&id) {
                        deleted.extend(group.pending.remove(&id).map(|_| id));
                    } else if claim.now - it.delivery_time >= claim.min_idle {
                        let count =
                            it.delivery_count + u64::from(claim.output == ClaimOutput::Entries);
                        group.set(id, &claim.consumer, claim.now, count);
                        claimed.push(entry(id, claim.output));
                    }
                }
                StreamReply::AutoClaimed { next, entries: claimed, deleted }
            }
            Op::Pending(query) => {
                let selected = groups.get(&query.group)?.pending.values().filter(|it| {
                    contains(query.ids, it.id)
                        && query.consumer.as_ref().is_none_or(|name| it.consumer == name)
                        && Some(it.delivery_time) <= query.delivered_until
                });
                StreamReply::Pending(selected.take(query.count as usize).cloned().collect())
            }
            other => panic!("the model lacks {other:?}"),
        })
    }

    fn check(&self, info: &StreamInfo) {
        assert!(info.entries.iter().map(|it| (&it.id, &it.fields)).eq(&self.entries));
        assert!(info.groups.iter().map(|it| &it.name).eq(self.groups.keys()));
        for (group, model) in info.groups.iter().zip(self.groups.values()) {
            assert_eq!(group.last_delivered_id, model.last_id);
            assert!(group.pending.iter().eq(model.pending.values()));
            for it in &group.consumers {
                let own = model.pending.values().filter(|entry| entry.consumer == it.consumer.name);
                assert!(it.pending.iter().eq(own));
            }
            let indexed: u64 = group.consumers.iter().map(|it| it.pending_count).sum();
            assert_eq!([indexed, group.pending_count], [model.pending.len() as u64; 2]);
        }
    }
}

fn contains(ids: StreamIdRange, id: StreamId) -> bool {
    (ids.first..=ids.last).contains(&id)
}

fn import(info: StreamInfo) -> TestStream {
    use StreamOperation as Op;
    let (entries_added, max_deleted_id) = (Some(info.entries_added), Some(info.max_deleted_id));
    let mut operations = vec![
        Op::RestoreEntries(info.entries),
        Op::SetId { last_id: info.last_id, entries_added, max_deleted_id },
    ];
    for it in info.groups {
        let (start, entries_read) = (GroupStart::After(it.last_delivered_id), it.entries_read);
        let consumers = it.consumers.into_iter().map(|it| it.consumer).collect();
        operations.extend([
            Op::CreateGroup { group: it.name.clone(), start, entries_read, creates_stream: false },
            Op::RestoreConsumers { group: it.name.clone(), consumers },
            Op::RestorePending { group: it.name, entries: it.pending },
        ]);
    }
    let mut stream = TestStream::new();
    operations.into_iter().for_each(|it| assert_eq!(stream.run(it), StreamReply::Done));
    stream
}

#[test]
fn a_stream_matches_the_model() {
    for seed in 0..4 {
        let (mut stream, mut model) = (TestStream::new(), StreamModel::default());
        let mut dice = StreamDice(seed << 32);
        stream.run(StreamOperation::RestoreEntries(Vec::new()));
        for now in 1..600 {
            let operation = dice.operation(now);
            let expected =
                model.run(&operation).unwrap_or(StreamReply::Failed(StreamFailure::NoGroup));
            assert_eq!(stream.run(operation.clone()), expected, "seed {seed}: {operation:?}");
            if now % 5 == 0 {
                model.check(&stream.info());
            }
        }
        assert!(stream.0.has_exactly_its_pages());
        assert_eq!(import(stream.info()).info(), stream.info());
    }
}

#[test]
fn groups_and_consumers_are_listed_in_pages() {
    let mut stream = TestStream::filled(MemoryCollection::with_page_entries(4), 0);
    for name in ["a", "b", "c", "d"].map(Bytes::from) {
        stream.run(create_group(name.clone()));
        stream.run(StreamOperation::CreateConsumer { group: GROUP, consumer: name, now: 1 });
    }
    let (mut all, after) = (stream.info().groups, Some(Bytes::from("a")));
    let groups = stream.run(StreamOperation::Groups { after: after.clone(), count: 2 });
    assert_eq!(groups, StreamReply::Groups(all[1..3].to_vec()));
    let consumers = stream.run(StreamOperation::Consumers { group: GROUP, after, count: 2 });
    assert_eq!(consumers, StreamReply::Consumers(all.remove(4).consumers[1..3].to_vec()));
}
