//! Transfers between accounts of one key set, by `WATCH`, by `MULTI` and by `EVAL`.
//!
//! Accounts start at zero and may be overdrawn. Each transfer also appends its ID to a ledger, so
//! the ledger shows which transfers were applied, and the balances must be their sum.

use std::collections::BTreeMap;
use std::sync::Mutex;

use anyhow::{Context, Result, ensure};
use redis_protocol::resp2::types::OwnedFrame;
use tandem_os::clock;

use super::connection::{CommandOutcome, RedisConnection, RedisRequest, numbers, ok, request};
use super::sequence::{SequencedCall, check_log, entries, entry, new_id, position};
use super::workload::{
    CommandCounts, Generations, ReadKey, Workload, WorkloadClient, read_number, with_key_prefix,
};
use crate::threads::lock;

/// With three accounts, any two transfers conflict.
const ACCOUNTS: usize = 3;

const SCRIPT: &str = "\
    redis.call('SET', KEYS[1], (redis.call('GET', KEYS[1]) or 0) - ARGV[1])
    redis.call('SET', KEYS[2], (redis.call('GET', KEYS[2]) or 0) + ARGV[1])
    return redis.call('APPEND', KEYS[3], ARGV[2])";

type Balances = [i64; ACCOUNTS];

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Method {
    /// Reads the balances after `WATCH`, and stores the new ones in `MULTI`.
    Watch,
    /// `DECRBY` and `INCRBY` in `MULTI`.
    Multi,
    Eval,
}

pub struct Transfers {
    generations: Generations,
    banks: Mutex<BTreeMap<u64, Bank>>,
}

/// The commands on the keys of one generation.
#[derive(Default)]
struct Bank {
    calls: Vec<SequencedCall>,
    /// By ID.
    transfers: BTreeMap<u64, Transfer>,
    /// The results of `MGET`.
    snapshots: Vec<Balances>,
}

#[derive(Clone, Copy, Debug)]
struct Transfer {
    from: usize,
    to: usize,
    amount: i64,
}

struct Keys {
    accounts: [String; ACCOUNTS],
    ledger: String,
}

impl Transfers {
    pub fn new(key_sets: u16) -> Transfers {
        Transfers { generations: Generations::new(key_sets), banks: Mutex::default() }
    }

    fn keys(&self, generation: u64) -> Keys {
        let key = |name: &str| self.generations.key(generation, name);
        let accounts = std::array::from_fn(|index| key(&format!("account-{index}")));
        Keys { accounts, ledger: key("ledger") }
    }

    fn transfer(
        &self,
        client: &mut WorkloadClient,
        method: Method,
        counts: &mut CommandCounts,
    ) -> Result<()> {
        let (generation, id) = (self.generations.next(), new_id());
        let keys = self.keys(generation);
        let from = client.rng.below(ACCOUNTS as u64) as usize;
        let to = (from + client.rng.between(1, ACCOUNTS as u64 - 1) as usize) % ACCOUNTS;
        let amount = client.rng.between(1, 1_000) as i64;
        let (source, target, ledger) = (&keys.accounts[from], &keys.accounts[to], &keys.ledger);
        let append = request(&format!("APPEND {ledger} {}", entry(id)));
        let (sent, mut snapshot) = (clock::now(), None);
        let outcome = match method {
            Method::Watch => {
                snapshot = watch(&mut client.own, &keys, [source, target], counts)?;
                let Some(balances) = snapshot else { return Ok(()) };
                let debit = request(&format!("SET {source} {}", balances[from] - amount));
                let credit = request(&format!("SET {target} {}", balances[to] + amount));
                match exec(&mut client.own, [debit, credit, append])? {
                    OwnedFrame::Null => CommandOutcome::NotApplied,
                    reply => CommandOutcome::of(&reply, last_position)?,
                }
            }
            Method::Multi => {
                let debit = request(&format!("DECRBY {source} {amount}"));
                let credit = request(&format!("INCRBY {target} {amount}"));
                CommandOutcome::of(&exec(&mut client.own, [debit, credit, append])?, last_position)?
            }
            Method::Eval => {
                let mut eval =
                    request(&format!("EVAL 3 {source} {target} {ledger} {amount} {}", entry(id)));
                eval.insert(1, SCRIPT.to_owned());
                CommandOutcome::of(&client.own.pipeline(&[eval])?[0], position)?
            }
        };
        let (answered, outcome) = (clock::now(), counts.write(outcome));
        let mut banks = lock(&self.banks);
        let bank = banks.entry(generation).or_default();
        bank.calls.push(SequencedCall { id, sidecar: client.sidecar, sent, answered, outcome });
        bank.transfers.insert(id, Transfer { from, to, amount });
        bank.snapshots.extend(snapshot);
        Ok(())
    }
}

/// Watches two accounts and reads all balances. After a failure no key is watched.
fn watch(
    connection: &mut RedisConnection,
    keys: &Keys,
    watched: [&str; 2],
    counts: &mut CommandCounts,
) -> Result<Option<Balances>> {
    let watch = request(&format!("WATCH {}", watched.join(" ")));
    let mget = request(&format!("MGET {}", keys.accounts.join(" ")));
    let replies = connection.pipeline(&[watch, mget])?;
    let watching = counts.read(CommandOutcome::of(&replies[0], ok)?);
    let balances = watching.and(counts.read(CommandOutcome::of(&replies[1], numbers)?));
    if balances.is_none() {
        let replies = connection.pipeline(&[request("UNWATCH")])?;
        ok(&replies[0]).with_context(|| format!("unexpected reply to UNWATCH: {replies:?}"))?;
    }
    Ok(balances)
}

/// Sends `commands` as a transaction; returns the reply to `EXEC`.
fn exec(connection: &mut RedisConnection, commands: [RedisRequest; 3]) -> Result<OwnedFrame> {
    connection.send(&[&[request("MULTI")], &commands[..], &[request("EXEC")]].concat())?;
    let queued = connection.receive(1 + commands.len())?;
    let is_status = |it: &OwnedFrame| matches!(it, OwnedFrame::SimpleString(_));
    ensure!(queued.iter().all(is_status), "unexpected replies in MULTI: {queued:?}");
    Ok(connection.receive(1)?.remove(0))
}

/// The position in the ledger, from the reply to `EXEC`.
fn last_position(reply: &OwnedFrame) -> Option<u64> {
    let OwnedFrame::Array(replies) = reply else { return None };
    position(replies.last()?)
}

impl Workload for Transfers {
    fn name(&self) -> &'static str {
        "transfers"
    }

    fn round(&self, client: &mut WorkloadClient) -> Result<CommandCounts> {
        let mut methods = [Method::Watch, Method::Multi, Method::Eval];
        methods.rotate_left(client.rng.below(3) as usize);
        let mut counts = CommandCounts::default();
        for method in methods {
            self.transfer(client, method, &mut counts).with_context(|| format!("by {method:?}"))?;
        }
        Ok(counts)
    }

    fn check(&self, read: ReadKey<'_>) -> Result<Vec<String>> {
        let mut failures = Vec::new();
        for (&generation, bank) in lock(&self.banks).iter() {
            let keys = self.keys(generation);
            let (ledger, balances) = keys.read(read)?;
            failures.extend(with_key_prefix(&keys.ledger, bank.check(&ledger, balances)));
        }
        Ok(failures)
    }
}

impl Keys {
    /// A consistent snapshot of the ledger and the balances. Retries, because an uncertain transfer
    /// may still be in flight.
    fn read(&self, read: ReadKey<'_>) -> Result<(String, Balances)> {
        loop {
            let (ledger, mut balances) = (read(&self.ledger)?, [0; ACCOUNTS]);
            for (key, balance) in self.accounts.iter().zip(&mut balances) {
                *balance = read_number(read, key)?;
            }
            if read(&self.ledger)? == ledger {
                return Ok((ledger, balances));
            }
        }
    }
}

impl Bank {
    fn check(&self, ledger: &str, balances: Balances) -> Vec<String> {
        let mut failures = check_log(&self.calls, ledger);
        let (mut expected, mut states) = ([0; ACCOUNTS], vec![[0; ACCOUNTS]]);
        let ids = entries(ledger).unwrap_or_default();
        for transfer in ids.iter().filter_map(|id| self.transfers.get(id)) {
            expected[transfer.from] -= transfer.amount;
            expected[transfer.to] += transfer.amount;
            states.push(expected);
        }
        if balances != expected {
            failures.push(format!("the balances are {balances:?} instead of {expected:?}"));
        }
        let torn = self.snapshots.iter().filter(|it| !states.contains(it));
        failures.extend(torn.map(|it| format!("torn: the balances were never {it:?}")));
        failures
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the balances are exactly the result of the transfers in the ledger.
    //! Method: an acknowledged, an uncertain and an aborted transfer, with one defect at a time.

    use super::CommandOutcome::{Applied, NotApplied, Uncertain};
    use super::*;
    use crate::apps::redis::sequence::tests::{fails, log, pipeline};

    fn check(ids: &[u64], balances: Balances, snapshot: Balances) -> Vec<String> {
        let transfer = |(from, to, amount)| Transfer { from, to, amount };
        let bank = Bank {
            calls: pipeline(&[Applied(1), Uncertain, NotApplied]),
            transfers: (1..).zip([(0, 1, 5), (1, 2, 3), (2, 0, 1)].map(transfer)).collect(),
            snapshots: vec![snapshot],
        };
        bank.check(&log(ids), balances)
    }

    #[test]
    fn balances_and_snapshots_follow_the_ledger() {
        assert_eq!(check(&[1], [-5, 5, 0], [0; 3]), [""; 0]);
        assert_eq!(check(&[1, 2], [-5, 2, 3], [-5, 5, 0]), [""; 0]);
        fails(&check(&[1, 2], [-5, -3, 3], [0; 3]), "instead of [-5, 2, 3]");
        fails(&check(&[1], [-10, 10, 0], [0; 3]), "instead of [-5, 5, 0]");
        fails(&check(&[1], [-5, 5, 0], [-5, 0, 0]), "torn");
    }

    #[test]
    fn a_lost_duplicated_or_aborted_transfer_fails_although_the_sum_is_right() {
        fails(&check(&[], [0; 3], [0; 3]), "lost");
        fails(&check(&[1, 2, 2], [-5, -1, 6], [0; 3]), "duplicated");
        fails(&check(&[1, 3], [-4, 5, -1], [0; 3]), "reported as failed");
    }
}
