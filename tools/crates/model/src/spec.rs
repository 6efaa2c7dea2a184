//! The settings of a world, and how many events may happen in it.
//!
//! Some events are unlimited: time passes, messages are delayed, datagrams are lost or reordered.
//! All others have a budget, so that a world is finite.

use tandem_protocol::mutants::Mutant;
use tandem_protocol::time::Span;
use tandem_protocol::timing::Timing;
use tandem_protocol::types::Member;

/// One tick of the world on an exact clock, in nanoseconds.
pub const TICK: u64 = 1_000_000;

/// A span that is longer than any world lasts.
const NEVER: Span = Span((1 << 40) + 1);

/// How often each kind of event may still happen.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct Budget {
    /// Configurations that the metaserver installs without a request: any subset of the members,
    /// with any of them as primary.
    pub installs: u8,
    /// Requests that the metaserver refuses without a reason.
    pub refusals: u8,
    /// Orders to copy, to hand over, to resign, or to stop copying.
    pub copies: u8,
    pub handovers: u8,
    pub resigns: u8,
    pub cancels: u8,
    /// Restarts of the metaserver: all control links break, and messages in flight are lost.
    pub meta_restarts: u8,
    /// Breaks of a single control link.
    pub control_breaks: u8,
    /// Breaks of links between servers.
    pub breaks: u8,
    /// Server crashes, and restarts without data.
    pub crashes: u8,
    pub restarts: u8,
    /// Servers that start again with their predecessor's disk.
    pub returns: u8,
    /// Ticks of the clock; none means unlimited.
    pub ticks: Option<u8>,
}

/// A client's write, and its number of attempts.
#[derive(Clone, Copy, Debug)]
pub struct ClientWrite {
    pub kind: WriteKind,
    pub attempts: u8,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum WriteKind {
    Put,
    Delete,
}

/// The settings of a world.
#[derive(Clone, Debug)]
pub struct WorldSpec {
    pub name: &'static str,
    pub about: &'static str,
    pub servers: usize,
    /// This many servers are members at first, and the first of them is the primary.
    pub members: usize,
    /// Whether the world has the production metaserver, and not the nondeterministic one.
    pub metaserver: bool,
    /// In ticks.
    pub lease: u64,
    /// The rate of each server's clock, in parts per million of the exact rate.
    pub rates: &'static [u64],
    /// Ticks after which a silent learner is given up; none means never.
    pub complain: Option<u64>,
    /// Ticks after which an unanswered request is sent again; none means never.
    pub retry: Option<u64>,
    /// Ticks after which a failed copy starts again; none means never.
    pub rerun: Option<u64>,
    pub writes: &'static [ClientWrite],
    /// Reads that wait for their store, in addition to the reads that are tried in every state.
    pub slow_reads: u8,
    pub budget: Budget,
    /// The only configurations that the metaserver may install without a request, in this order.
    /// Each has the servers' indices, the primary first; empty means any configuration.
    pub only: &'static [&'static [usize]],
    /// Servers, by index, that never receive the metaserver's updates.
    pub uninformed: &'static [usize],
    /// Duplicate records that a key set keeps.
    pub dedup_records_max: usize,
    /// Whether the world is too large to be explored by default.
    pub deep: bool,
    /// The planted bug, for the rules that the world itself has.
    pub mutant: Option<Mutant>,
}

/// A span slightly shorter than `count` ticks. Each setting subtracts a different amount, so a
/// deadline is never mistaken for a clock reading (see `fingerprint`), and drift breaks ties.
fn ticks(count: u64, less: u64) -> Span {
    Span(count * TICK - less)
}

impl WorldSpec {
    /// The timing that all machines of this world run by. The promise is the shortest that the
    /// protocol allows for the lease.
    #[must_use]
    pub fn timing(&self) -> Timing {
        let lease = ticks(self.lease, 7);
        let span = |count: Option<u64>, less| count.map_or(NEVER, |it| ticks(it, less));
        Timing {
            heartbeat: span(self.rerun, 11),
            lease,
            grace: Timing::grace_floor(lease),
            suspect: if self.metaserver { ticks(2, 19) } else { NEVER },
            complain: span(self.complain, 13),
            resign: NEVER,
            retry: span(self.retry, 17),
            queue: NEVER,
            reconnect: if self.metaserver { ticks(1, 23) } else { NEVER },
            stop: NEVER,
        }
    }

    /// Whether the metaserver may install these members without a request, with `left`
    /// installations remaining.
    #[must_use]
    pub fn allows(&self, left: u8, primary: &Member, secondaries: &[Member]) -> bool {
        let named = |it: &Member| usize::from(it.server.0) - 1;
        let members = std::iter::once(primary).chain(secondaries).map(named);
        let next = usize::from(self.budget.installs - left);
        self.only.is_empty() || self.only.get(next).is_some_and(|it| members.eq(it.iter().copied()))
    }

    /// The rate of a server's clock, in nanoseconds a tick.
    #[must_use]
    pub fn unit(&self, server: usize) -> u64 {
        TICK * self.rates.get(server).copied().unwrap_or(1_000_000) / 1_000_000
    }

    /// Readings older than this many ticks are equivalent.
    #[must_use]
    pub fn horizon(&self) -> u64 {
        // A handover is given up after two retries, and a follower is stuck after five complaints.
        let longest = [
            Some(self.lease + 1),
            self.complain.map(|it| 5 * it + 1),
            self.retry.map(|it| 2 * it + 1),
            self.rerun.map(|it| it + 1),
        ];
        longest.into_iter().flatten().max().unwrap_or(1)
    }
}
