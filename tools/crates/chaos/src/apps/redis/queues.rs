//! A job queue on real lists: `LPUSH` of jobs, and `BLMOVE`, `BRPOP` and `RPOP` from both sidecars.
//!
//! Every acknowledged job must be popped once, or remain in one of the lists, whatever errors the
//! pops have returned. A job must reach the second list if and only if its move was acknowledged.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use anyhow::{Context, Result};
use redis_protocol::resp2::types::OwnedFrame;
use tandem_local::resp::error_in;

use super::connection::{CommandOutcome, integer, number, request};
use super::sequence::new_id;
use super::workload::{
    CommandCounts, Generations, ReadKey, Workload, WorkloadClient, with_key_prefix,
};
use crate::apps::lists::DIRECTORY;
use crate::threads::lock;

/// Jobs are padded, so that a short queue has several pages.
const JOB_BYTES: usize = 200;

/// The first job of every fourth generation does not fit in a row.
const LARGE_JOB_BYTES: usize = crate::load::VALUE_BYTES_MAX + 1_000;

/// The most jobs of one `LPUSH` or `RPOP`.
const JOBS_MAX: u64 = 12;

/// The timeout of a blocking command, in seconds.
const BLOCK_SECONDS: &str = "0.1";

pub struct JobQueues {
    generations: Generations,
    has_paged_values: bool,
    queues: Mutex<BTreeMap<u64, QueueHistory>>,
}

/// The commands on the two lists of one generation.
#[derive(Default)]
struct QueueHistory {
    /// The outcome of the push of each job.
    pushes: BTreeMap<u64, CommandOutcome<()>>,
    /// The jobs that acknowledged commands have returned.
    moved: Vec<u64>,
    popped_waiting: Vec<u64>,
    popped_started: Vec<u64>,
    /// The errors of the pops and moves that may have been applied.
    uncertain: Vec<String>,
}

impl JobQueues {
    pub fn new(key_sets: u16, has_paged_values: bool) -> JobQueues {
        JobQueues {
            generations: Generations::new(key_sets),
            has_paged_values,
            queues: Mutex::default(),
        }
    }

    /// The lists of waiting and of started jobs. Every second generation has them in two key sets.
    fn keys(&self, generation: u64) -> [String; 2] {
        let key = |set, name| self.generations.key(set, &format!("{DIRECTORY}{name}-{generation}"));
        [key(generation, "waiting"), key(generation + generation % 2, "started")]
    }
}

impl Workload for JobQueues {
    fn name(&self) -> &'static str {
        "LPUSH/BLMOVE"
    }

    fn round(&self, client: &mut WorkloadClient) -> Result<CommandCounts> {
        let generation = self.generations.next();
        let rng = &mut client.rng;
        let [waiting, started] = self.keys(generation);
        let jobs = Vec::from_iter((0..rng.between(1, JOBS_MAX)).map(|_| new_id()));
        let mut push = request(&format!("LPUSH {waiting}"));
        push.extend(jobs.iter().map(|id| format!("{id:0JOB_BYTES$}")));
        if let Entry::Vacant(new) = lock(&self.queues).entry(generation) {
            new.insert(QueueHistory::default());
            if generation.is_multiple_of(4) && self.has_paged_values {
                push[2].insert_str(0, &"0".repeat(LARGE_JOB_BYTES - JOB_BYTES));
            }
        }
        let pop = match (rng.below(3), rng.between(1, JOBS_MAX)) {
            (0, _) => format!("BRPOP {started} {waiting} {BLOCK_SECONDS}"),
            (_, count) => format!("RPOP {waiting} {count}"),
        };
        // The move is sent first, so that it blocks if the queue is empty.
        let start = format!("BLMOVE {waiting} {started} RIGHT LEFT {BLOCK_SECONDS}");
        client.other.send(&[request(&start)])?;
        let replies = client.own.pipeline(&[push, request(&pop)])?;
        let moved = client.other.receive(1)?;

        let mut counts = CommandCounts::default();
        let mut queues = lock(&self.queues);
        let history = queues.entry(generation).or_default();
        let pushed = counts.write(CommandOutcome::of(&replies[0], |it| integer(it).map(drop))?);
        history.pushes.extend(jobs.into_iter().map(|id| (id, pushed)));
        // An uncertain pop excuses no lost job. Its error only helps to find the cause.
        let errors = [&moved[0], &replies[1]].into_iter().filter_map(error_in);
        history.uncertain.extend(errors.filter(|it| it.starts_with("UNCERTAIN")).map(String::from));
        let moved = counts.write(outcome_of(&moved[0])?);
        history.moved.extend(moved.applied().unwrap_or_default());
        let key = OwnedFrame::BulkString(started.into_bytes());
        let is_started = matches!(&replies[1], OwnedFrame::Array(it) if it.first() == Some(&key));
        match counts.write(outcome_of(&replies[1])?) {
            CommandOutcome::Applied(jobs) if is_started => history.popped_started.extend(jobs),
            CommandOutcome::Applied(jobs) => history.popped_waiting.extend(jobs),
            CommandOutcome::NotApplied | CommandOutcome::Uncertain => {}
        }
        Ok(counts)
    }

    fn check(&self, read: ReadKey<'_>) -> Result<Vec<String>> {
        let jobs = |key: &str| -> Result<Vec<u64>> {
            let jobs: Result<_, _> = read(key)?.split_terminator(',').map(str::parse).collect();
            jobs.with_context(|| format!("'{key}' has a malformed job"))
        };
        let mut failures = Vec::new();
        for (&generation, history) in lock(&self.queues).iter() {
            let [waiting, started] = self.keys(generation);
            let found = history.check(&jobs(&waiting)?, &jobs(&started)?);
            failures.extend(with_key_prefix(&waiting, found));
        }
        Ok(failures)
    }
}

/// A pop or a move that finds nothing is not applied, so it does not count as progress.
fn outcome_of(reply: &OwnedFrame) -> Result<CommandOutcome<Vec<u64>>> {
    match reply {
        OwnedFrame::Null => Ok(CommandOutcome::NotApplied),
        _ => CommandOutcome::of(reply, jobs_of),
    }
}

/// The jobs in the reply to a pop or a move. `BRPOP` also returns the key.
fn jobs_of(reply: &OwnedFrame) -> Option<Vec<u64>> {
    match reply {
        OwnedFrame::Array(items) => match &items[..] {
            [key, job] if number::<u64>(key).is_none() => Some(vec![number(job)?]),
            jobs => jobs.iter().map(number).collect(),
        },
        job => Some(vec![number(job)?]),
    }
}

impl QueueHistory {
    /// The failures, given the final contents of both lists.
    fn check(&self, waiting: &[u64], started: &[u64]) -> Vec<String> {
        // A popped job counts for the list in which it was last.
        let waiting = [waiting, &self.popped_waiting[..]].concat();
        let started = [started, &self.popped_started[..]].concat();
        let (mut failures, mut found) = (Vec::new(), BTreeSet::new());
        for &job in waiting.iter().chain(&started) {
            if !found.insert(job) {
                failures.push(format!("duplicated: job {job} was popped or remains twice"));
            }
            if self.pushes.get(&job).is_none_or(|it| *it == CommandOutcome::NotApplied) {
                failures.push(format!("it has job {job}, whose push failed or was not sent"));
            }
        }
        let mut moved = BTreeSet::new();
        for job in self.moved.iter().filter(|it| !moved.insert(**it) || waiting.contains(it)) {
            failures.push(format!("duplicated: job {job} was still waiting after its move"));
        }
        let unexplained = Vec::from_iter(started.iter().filter(|it| !moved.contains(*it)));
        if !unexplained.is_empty() {
            failures.push(format!("the jobs {unexplained:?} were moved without a reply"));
        }
        let acknowledged = self.pushes.iter().filter(|it| *it.1 == CommandOutcome::Applied(()));
        let known: BTreeSet<u64> = acknowledged.map(|it| *it.0).chain(moved).collect();
        let missing = Vec::from_iter(known.difference(&found));
        if !missing.is_empty() {
            let errors = &self.uncertain;
            failures.push(format!("lost: the jobs {missing:?} are gone; uncertain: {errors:?}"));
        }
        failures
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a lost or duplicated job is detected, and an uncertain push may have either effect.
    //! Method: five pushes, one pop and one move, with several final states.

    use super::CommandOutcome::{Applied, NotApplied, Uncertain};
    use super::*;

    fn history() -> QueueHistory {
        let pushes = (1..).zip([Applied(()), Applied(()), Applied(()), Uncertain, NotApplied]);
        QueueHistory {
            pushes: pushes.collect(),
            moved: vec![2],
            popped_waiting: vec![1],
            ..QueueHistory::default()
        }
    }

    fn check(waiting: &[u64], started: &[u64]) -> String {
        history().check(waiting, started).concat()
    }

    #[test]
    fn a_job_changes_its_list_only_by_a_move() {
        assert!(check(&[], &[2, 3, 4]).contains("the jobs [3, 4] were moved"));
        let from_started = QueueHistory { popped_started: vec![2], ..history() };
        assert_eq!(from_started.check(&[3], &[]).concat(), "");
        let from_waiting = QueueHistory { popped_waiting: vec![1, 2], ..history() };
        assert!(from_waiting.check(&[3], &[]).concat().contains("job 2 was still waiting"));
    }

    #[test]
    fn a_reply_without_a_job_is_not_applied() {
        let bulk = |text: &str| OwnedFrame::BulkString(text.as_bytes().to_vec());
        let outcome = |reply: OwnedFrame| outcome_of(&reply).ok();
        assert_eq!(outcome(OwnedFrame::Null), Some(NotApplied));
        assert_eq!(outcome(bulk("007")), Some(Applied(vec![7])));
        let array = |first: &str| outcome(OwnedFrame::Array(vec![bulk(first), bulk("007")]));
        assert_eq!(array("key"), Some(Applied(vec![7])));
        assert_eq!(array("006"), Some(Applied(vec![6, 7])));
    }

    #[test]
    fn every_acknowledged_job_is_popped_once_or_remains() {
        assert_eq!(check(&[3], &[2]), "");
        assert_eq!(check(&[3, 4], &[2]), "");
        assert!(check(&[], &[2]).contains("lost: the jobs [3]"));
        assert!(check(&[], &[]).contains("lost: the jobs [2, 3]"));
        assert!(check(&[1, 3], &[2]).contains("duplicated: job 1"));
        assert!(check(&[3], &[2, 3]).contains("duplicated: job 3"));
        assert!(check(&[2, 3], &[]).contains("job 2 was still waiting"));
        assert!(check(&[3, 5], &[2]).contains("failed or was not sent"));
    }
}
