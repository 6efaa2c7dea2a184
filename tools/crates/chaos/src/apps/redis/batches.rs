//! `MSET` and `MGET` of a group of keys in one key set, from both sidecars. Each `MSET` stores its
//! ID in all keys, so every `MGET` must return one ID, and that of a current write.

use std::collections::BTreeMap;
use std::sync::Mutex;

use anyhow::Result;
use tandem_os::clock;
use tandem_protocol::time::Time;

use super::connection::{CommandOutcome, numbers, ok, request};
use super::sequence::new_id;
use super::workload::{
    CommandCounts, Generations, ReadKey, Workload, WorkloadClient, read_number, with_key_prefix,
};
use crate::load::VALUE_BYTES_MAX;
use crate::threads::lock;

const KEYS: usize = 4;

/// How often one value has so many leading zeros that it is stored in pages.
const PAGED_ONE_IN: u64 = 12;

pub struct Batches {
    generations: Generations,
    has_paged_values: bool,
    groups: Mutex<BTreeMap<u64, Group>>,
}

/// The commands on the keys of one generation.
#[derive(Default)]
struct Group {
    /// By ID.
    writes: BTreeMap<u64, Mset>,
    reads: Vec<Mget>,
}

struct Mset {
    sent: Time,
    answered: Time,
    outcome: CommandOutcome<()>,
}

struct Mget {
    sent: Time,
    /// The ID of the `MSET` before it in its pipeline.
    follows: Option<u64>,
    /// 0 for a missing key.
    values: [u64; KEYS],
}

impl Batches {
    pub fn new(key_sets: u16, has_paged_values: bool) -> Batches {
        Batches {
            generations: Generations::new(key_sets),
            has_paged_values,
            groups: Mutex::default(),
        }
    }

    fn keys(&self, generation: u64) -> [String; KEYS] {
        std::array::from_fn(|index| self.generations.key(generation, &format!("batch-{index}")))
    }
}

impl Workload for Batches {
    fn name(&self) -> &'static str {
        "MSET/MGET"
    }

    fn round(&self, client: &mut WorkloadClient) -> Result<CommandCounts> {
        let (generation, id) = (self.generations.next(), new_id());
        let mut keys = self.keys(generation);
        keys.rotate_left(client.rng.below(KEYS as u64) as usize);
        let mut pairs = keys.each_ref().map(|key| format!("{key} {id}"));
        if client.rng.below(PAGED_ONE_IN) == 0 && self.has_paged_values {
            pairs[0] = format!("{} {}{id}", keys[0], "0".repeat(VALUE_BYTES_MAX));
        }
        let pairs = pairs.join(" ");
        let mget = request(&format!("MGET {}", keys.join(" ")));
        let sent = clock::now();
        client.own.send(&[request(&format!("MSET {pairs}")), mget.clone()])?;
        let concurrent = client.other.pipeline(&[mget])?;
        let replies = client.own.receive(2)?;

        let (answered, mut counts) = (clock::now(), CommandCounts::default());
        let mut groups = lock(&self.groups);
        let group = groups.entry(generation).or_default();
        let outcome = counts.write(CommandOutcome::of(&replies[0], ok)?);
        group.writes.insert(id, Mset { sent, answered, outcome });
        for (reply, follows) in [(&concurrent[0], None), (&replies[1], Some(id))] {
            let values = counts.read(CommandOutcome::of(reply, numbers)?);
            group.reads.extend(values.map(|values| Mget { sent, follows, values }));
        }
        Ok(counts)
    }

    fn check(&self, read: ReadKey<'_>) -> Result<Vec<String>> {
        let mut failures = Vec::new();
        for (&generation, group) in lock(&self.groups).iter_mut() {
            let (keys, mut values) = (self.keys(generation), [0; KEYS]);
            for (key, value) in keys.iter().zip(&mut values) {
                *value = read_number(read, key)?;
            }
            group.reads.push(Mget { sent: clock::now(), follows: None, values });
            let found = group.reads.iter().filter_map(|it| group.check(it).err());
            failures.extend(with_key_prefix(&keys[0], found.collect()));
        }
        Ok(failures)
    }
}

impl Group {
    fn check(&self, read: &Mget) -> Result<(), String> {
        let id = read.values[0];
        if read.values != [id; KEYS] {
            return Err(format!("torn: the keys of its group are {:?}", read.values));
        }
        let applied_by = match self.writes.get(&id) {
            None if id == 0 => Time(0),
            Some(Mset { outcome: CommandOutcome::Applied(()), answered, .. }) => *answered,
            // It may have been applied at any later time.
            Some(Mset { outcome: CommandOutcome::Uncertain, .. }) => return Ok(()),
            _ => {
                return Err(format!("it has the value of MSET {id}, which failed or was not sent"));
            }
        };
        let overwrites = |(other, write): &(&u64, &Mset)| {
            write.outcome == CommandOutcome::Applied(())
                && write.sent > applied_by
                && (write.answered < read.sent || read.follows == Some(**other))
        };
        match self.writes.iter().find(overwrites) {
            Some((other, _)) => {
                Err(format!("lost: it is {id} after MSET {other} was acknowledged"))
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: torn, stale and failed writes are detected; concurrent and uncertain writes pass.
    //! Method: four sequential writes, and reads during and after them.

    use super::CommandOutcome::{Applied, NotApplied, Uncertain};
    use super::*;

    /// Write `n` lasts from `10 n` to `10 n + 5`.
    fn check(sent: u64, follows: Option<u64>, values: [u64; KEYS]) -> String {
        let write = |(id, outcome)| {
            (id, Mset { sent: Time(10 * id), answered: Time(10 * id + 5), outcome })
        };
        let writes = (1..).zip([Uncertain, Applied(()), Applied(()), NotApplied]).map(write);
        let group = Group { writes: writes.collect(), reads: Vec::new() };
        group.check(&Mget { sent: Time(sent), follows, values }).err().unwrap_or_default()
    }

    #[test]
    fn a_read_returns_all_of_one_current_write() {
        for (sent, id) in [(20, 0), (30, 2), (30, 3), (50, 3), (50, 1)] {
            assert_eq!(check(sent, None, [id; KEYS]), "");
        }
        assert!(check(30, None, [3, 3, 2, 3]).contains("torn"));
        assert!(check(30, None, [0; KEYS]).contains("lost"));
        assert!(check(50, None, [2; KEYS]).contains("lost"));
        assert!(check(30, Some(3), [2; KEYS]).contains("lost"));
        assert!(check(50, None, [4; KEYS]).contains("failed or was not sent"));
        assert!(check(50, None, [9; KEYS]).contains("failed or was not sent"));
    }
}
