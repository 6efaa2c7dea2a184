//! The command that one `tandem lock` process runs, and the fault injected while it holds the lock.

use std::fmt;

use rustix::process::Signal;
use tandem_protocol::time::Span;
use tandem_sim::rng::Rng;

use super::TTL;
use crate::shuffle_bag::ShuffleBag;
use crate::summary::seconds;

const SHORT: Span = Span::from_millis(200);

/// Long enough for the lock to expire and the next command to start, unless the lock is renewed.
pub const LONG: Span = Span(TTL.0 + Span::from_millis(1_000).0);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum HolderFault {
    /// A signal to the `tandem lock` process alone, with its name.
    Signal(Signal, &'static str),
    /// The holder is cut off from the cluster.
    Partition,
    /// Renewals arrive, but their replies do not.
    RepliesLost,
}

const FAULTS: &[Option<HolderFault>] = &[
    None,
    None,
    Some(HolderFault::Signal(Signal::TERM, "SIGTERM")),
    Some(HolderFault::Signal(Signal::HUP, "SIGHUP")),
    Some(HolderFault::Signal(Signal::QUIT, "SIGQUIT")),
    Some(HolderFault::Signal(Signal::INT, "SIGINT")),
    Some(HolderFault::Signal(Signal::KILL, "SIGKILL")),
    Some(HolderFault::Partition),
    Some(HolderFault::RepliesLost),
];

/// The command's behaviour while its worker runs: it waits even after a signal, dies at a signal,
/// or exits at once.
const PARENTS: &[&str] = &["waits", "dies", "detaches"];

/// How long the worker takes to exit after a signal; none if it ignores signals.
const STOP_DELAYS: &[Option<Span>] = &[Some(SHORT), Some(SHORT), Some(LONG), None];

impl HolderFault {
    pub fn name(self) -> &'static str {
        match self {
            HolderFault::Signal(_, name) => name,
            HolderFault::Partition => "partition",
            HolderFault::RepliesLost => "one-way partition",
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct AttemptPlan {
    pub fault: Option<HolderFault>,
    /// The time from the start of the command to the fault.
    pub delay: Span,
    parent: &'static str,
    stop: Option<Span>,
}

impl AttemptPlan {
    /// The arguments of `job.sh` after the attempt's number.
    pub fn arguments(&self) -> [String; 3] {
        let work = if self.fault.is_some() { LONG + self.delay } else { SHORT };
        let stop = self.stop.map_or_else(|| "never".to_owned(), |it| seconds(it).to_string());
        [self.parent.to_owned(), seconds(work).to_string(), stop]
    }
}

impl fmt::Display for AttemptPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [parent, work, stop] = self.arguments();
        let fault = self.fault.map_or("no fault", HolderFault::name);
        write!(f, "{fault}; parent={parent} work={work} stop={stop}")
    }
}

/// An endless sequence of plans.
pub struct AttemptPlanner {
    rng: Rng,
    faults: ShuffleBag<Option<HolderFault>>,
    parents: ShuffleBag<&'static str>,
    stops: ShuffleBag<Option<Span>>,
}

impl AttemptPlanner {
    pub fn new(rng: Rng) -> AttemptPlanner {
        AttemptPlanner {
            rng,
            faults: ShuffleBag::new(FAULTS),
            parents: ShuffleBag::new(PARENTS),
            stops: ShuffleBag::new(STOP_DELAYS),
        }
    }

    pub fn draw(&mut self) -> AttemptPlan {
        AttemptPlan {
            fault: self.faults.draw(&mut self.rng),
            delay: self.rng.span(Span::ZERO, SHORT),
            parent: self.parents.draw(&mut self.rng),
            stop: self.stops.draw(&mut self.rng),
        }
    }
}
