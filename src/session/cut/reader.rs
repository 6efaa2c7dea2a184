//! Reads the commit points of all key sets at one instant (rule 42).
//!
//! ```text
//!   key set 0   --hold, read 7-------------------release, read 7-->
//!   key set 1   ----------hold, read 3-------release, read 3------>
//!                                      ^ both were at 7 and 3 here
//! ```
//!
//! A round is a double collect: it reads every commit point twice, and sends the second reads after
//! the last reply to the first. If each key set gives the same answer twice, the answers are the
//! state of an instant in between. The holds only make that likely under load. So an expired hold
//! or a failover can fail a round, but cannot make its result wrong.

use std::collections::VecDeque;

use tandem_protocol::message::{Command, SetRevision};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, Revision};

use super::Cut;

/// The timeout of a hold doubles after a failed round, up to this, and halves after any other.
const HOLD_MAX: Span = Span::from_millis(1_000);

/// The shortest interval between two rounds. It is below the accuracy of an archive.
const ROUND_INTERVAL: Span = Span::from_millis(40);

/// How much a reader may delay the writes of others.
#[derive(Clone, Copy, Debug)]
pub struct HoldPolicy {
    /// The first and shortest timeout of a hold.
    timeout_min: Span,
    /// A token bucket limits holds to one part in `share` of the time, after a burst.
    share: u64,
    burst: Span,
}

impl HoldPolicy {
    /// An archiver runs rounds continuously, and can do without some of them.
    pub const ARCHIVE: HoldPolicy =
        HoldPolicy { timeout_min: Span::from_millis(50), share: 10, burst: Span::from_millis(250) };

    /// A backup needs one round, and fails without it.
    pub const BACKUP: HoldPolicy =
        HoldPolicy { timeout_min: Span::from_millis(250), share: 5, burst: HOLD_MAX };
}

/// The commit point of a key set at some time between `sent_at` and `received_at`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct CommitPointReading {
    pub point: SetRevision,
    pub sent_at: Time,
    pub received_at: Time,
}

/// The result of a round.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RoundOutcome {
    /// The commit points of one instant; none if the round has failed.
    pub instant: Option<Cut>,
}

/// The host submits the commands of `next_query`, at most one for each key set at a time.
#[derive(Clone, Debug)]
pub struct CommitPointReader {
    policy: HoldPolicy,
    sets: Vec<KeySetReads>,
    unsent: VecDeque<KeySet>,
    round: Option<Round>,
    hold: Span,
    last_start: Option<Time>,
    /// When the token bucket is full again.
    refilled_at: Time,
}

#[derive(Clone, Copy, Debug)]
struct Round {
    started_at: Time,
    is_releasing: bool,
    /// When this phase stops waiting for replies.
    deadline: Time,
    /// The replies that this phase waits for.
    awaited: usize,
}

#[derive(Clone, Copy, Debug, Default)]
struct KeySetReads {
    request: Option<ReadRequest>,
    /// The key set takes part in the round. An unavailable one is left out until it has answered.
    is_asked: bool,
    /// The readings that the round has received in time.
    first: Option<Revision>,
    second: Option<Revision>,
}

#[derive(Clone, Copy, Debug)]
struct ReadRequest {
    is_release: bool,
    is_awaited: bool,
    sent_at: Time,
}

impl CommitPointReader {
    #[must_use]
    pub fn new(key_sets: u16, policy: HoldPolicy) -> CommitPointReader {
        CommitPointReader {
            policy,
            sets: vec![KeySetReads::default(); key_sets.into()],
            unsent: VecDeque::new(),
            round: None,
            hold: policy.timeout_min,
            last_start: None,
            refilled_at: Time(0),
        }
    }

    /// When the next round may start; none during a round.
    #[must_use]
    pub fn next_start(&self) -> Option<Time> {
        let paced = self.last_start.map_or(Time(0), |start| start + ROUND_INTERVAL);
        let has_tokens = self.refilled_at - self.policy.burst.scaled(self.policy.share, 1);
        self.round.is_none().then_some(paced.max(has_tokens))
    }

    /// Starts a round, unless it is before `next_start`. Returns whether it did.
    pub fn try_start(&mut self, now: Time) -> bool {
        if self.next_start().is_none_or(|at| now < at) {
            return false;
        }
        for reads in &mut self.sets {
            *reads = match reads.request {
                Some(_) => KeySetReads { is_asked: false, first: None, second: None, ..*reads },
                None => KeySetReads { is_asked: true, ..KeySetReads::default() },
            };
        }
        let awaited = self.ask(now, false, |it| it.is_asked);
        let deadline = now + self.hold;
        self.round = Some(Round { started_at: now, is_releasing: false, deadline, awaited });
        self.last_start = Some(now);
        true
    }

    /// Queues a request to each selected key set, and returns their number.
    fn ask(&mut self, now: Time, is_release: bool, select: fn(&KeySetReads) -> bool) -> usize {
        let queued = self.unsent.len();
        for (set, reads) in (0..).zip(&mut self.sets).filter(|(_, it)| select(it)) {
            reads.request = Some(ReadRequest { is_release, is_awaited: true, sent_at: now });
            self.unsent.push_back(KeySet(set));
        }
        self.unsent.len() - queued
    }

    /// The next command to submit, and its key set.
    pub fn next_query(&mut self) -> Option<(KeySet, Command)> {
        let set = self.unsent.pop_front()?;
        let reads = &self.sets[usize::from(set.0)];
        let hold_ms = if reads.request?.is_release { 0 } else { self.hold.as_millis() as u32 };
        Some((set, Command::HoldCommits { set, hold_ms }))
    }

    /// Takes the commit point in a reply, or none for a failed request.
    pub fn on_reply(
        &mut self,
        now: Time,
        set: KeySet,
        revision: Option<Revision>,
    ) -> Option<CommitPointReading> {
        let reads = &mut self.sets[usize::from(set.0)];
        let ReadRequest { is_release, is_awaited, sent_at } = reads.request.take()?;
        match &mut self.round {
            Some(round) if is_awaited => {
                round.awaited -= 1;
                reads.is_asked = revision.is_some();
                if is_release {
                    reads.second = revision;
                } else {
                    reads.first = revision;
                }
            }
            // This hold is too late for its round.
            _ if !is_release && revision.is_some() => {
                let release = ReadRequest { is_release: true, is_awaited: false, sent_at: now };
                reads.request = Some(release);
                self.unsent.push_back(set);
            }
            _ => {}
        }
        let point = SetRevision { set, revision: revision? };
        Some(CommitPointReading { point, sent_at, received_at: now })
    }

    /// When `poll` must be called, even without a reply.
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        self.round.map(|it| it.deadline)
    }

    /// Advances the round after replies or a deadline. Returns its outcome once it has ended.
    pub fn poll(&mut self, now: Time) -> Option<RoundOutcome> {
        let round = self.round.take_if(|it| it.awaited == 0 || it.deadline <= now)?;
        let requests = self.sets.iter_mut().filter_map(|it| it.request.as_mut());
        requests.for_each(|it| it.is_awaited = false);
        if !round.is_releasing {
            let held = now.since(round.started_at).min(self.hold);
            self.refilled_at =
                self.refilled_at.max(round.started_at) + held.scaled(self.policy.share, 1);
            let awaited = self.ask(now, true, |it| it.first.is_some());
            let deadline = now + self.hold;
            self.round = Some(Round { is_releasing: true, deadline, awaited, ..round });
            return self.poll(now);
        }
        let stable = |reads: &KeySetReads| {
            reads.first.filter(|it| reads.second == Some(*it) || planted(Mutant::HoldNotValidated))
        };
        self.hold = match self.sets.iter().all(|it| !it.is_asked || stable(it).is_some()) {
            true => self.hold.scaled(1, 2).max(self.policy.timeout_min),
            false => self.hold.scaled(2, 1).min(HOLD_MAX),
        };
        Some(RoundOutcome { instant: self.sets.iter().map(stable).collect() })
    }
}
