//! A node that runs `tandem lock` processes one at a time, and injects each process's fault.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

use super::plan::{AttemptPlan, HolderFault, LONG};
use super::{TTL, key};
use crate::apps::AppContext;
use crate::nodes::{Edge, Node};
use crate::relay::{FaultId, Impairment};

/// The delay before the next process, which limits the load while the cluster is unavailable.
const BACKOFF: Span = Span::from_millis(200);

pub struct Contender {
    context: AppContext,
    node: Node,
    running: Option<Attempt>,
    idle_until: Time,
    partition: Option<Partition>,
}

/// A `tandem lock` process.
struct Attempt {
    number: usize,
    child: Child,
    plan: AttemptPlan,
    /// When its fault is due; none before its command starts, and after the fault.
    fault_due: Option<Time>,
}

struct Partition {
    fault: FaultId,
    end: Time,
}

impl Contender {
    pub fn new(context: &AppContext, node: Node) -> Contender {
        Contender {
            context: context.clone(),
            node,
            running: None,
            idle_until: Time(0),
            partition: None,
        }
    }

    pub fn process(&self) -> Option<Pid> {
        self.running.as_ref().map(|it| Pid::from_child(&it.child))
    }

    /// Whether the next process should start.
    pub fn is_idle(&self) -> bool {
        self.running.is_none() && self.partition.is_none() && clock::now() >= self.idle_until
    }

    /// Starts attempt `number`, which runs the `job.sh` in `directory`.
    ///
    /// # Errors
    /// The process cannot start.
    pub fn start(&mut self, number: usize, plan: AttemptPlan, directory: &Path) -> Result<()> {
        let tandem = self.context.cluster.client_command();
        // As under a service manager: no terminal, no ignored signals, and no core dumps.
        let mut command = Command::new("setsid");
        command.args(["prlimit", "--core=0", "env", "--default-signal"]);
        command.arg(tandem.get_program()).args(tandem.get_args());
        command.args(["lock", &key(), "--ttl", &format!("{}ms", TTL.as_millis()), "--", "sh"]);
        command.args(["job.sh", &number.to_string()]).args(plan.arguments());
        command.current_dir(directory).stdin(Stdio::null());
        self.context.record(self.node, &format!("attempt {number} ({plan})"))?;
        let child = self.context.spawn(self.node, &mut command)?;
        self.running = Some(Attempt { number, child, plan, fault_due: None });
        Ok(())
    }

    /// Schedules the fault of attempt `number`, if it runs here.
    ///
    /// # Errors
    /// The log cannot be written.
    pub fn on_command_started(&mut self, number: usize) -> Result<()> {
        let Some(attempt) = self.running.as_mut().filter(|it| it.number == number) else {
            return Ok(());
        };
        attempt.fault_due = Some(clock::now() + attempt.plan.delay);
        self.context.record(self.node, "the command started")
    }

    /// Reaps an exited process, and injects and heals faults. Returns the fault that was injected.
    ///
    /// # Errors
    /// The process cannot be controlled.
    pub fn poll(&mut self) -> Result<Option<HolderFault>> {
        let (now, is_healed) = (clock::now(), self.context.healed().is_some());
        if let Some(partition) = self.partition.take_if(|it| it.end <= now || is_healed) {
            self.context.network.lift(partition.fault);
        }
        let Some(attempt) = &mut self.running else { return Ok(None) };
        if let Some(status) = attempt.child.try_wait()? {
            (self.running, self.idle_until) = (None, now + BACKOFF);
            self.context.record(self.node, &status.to_string())?;
            return Ok(None);
        }
        let is_due = attempt.fault_due.take_if(|due| *due <= now).is_some();
        let Some(fault) = attempt.plan.fault.filter(|_| is_due && !is_healed) else {
            return Ok(None);
        };
        self.context.record(self.node, fault.name())?;
        let (from, to) = (self.context.edges_from(self.node), self.context.edges_to(self.node));
        match fault {
            HolderFault::Signal(signal, _) => self.signal(signal)?,
            HolderFault::Partition => self.cut(&[from, to].concat()),
            HolderFault::RepliesLost => self.cut(&to),
        }
        Ok(Some(fault))
    }

    fn cut(&mut self, edges: &[Edge]) {
        let fault = self.context.network.impose(edges, Impairment::CUT);
        self.partition = Some(Partition { fault, end: clock::now() + LONG });
    }

    /// Sends `signal` to the `tandem lock` process, if there is one.
    ///
    /// # Errors
    /// The process cannot be signalled.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let Some(process) = self.process() else { return Ok(()) };
        kill_process(process, signal).with_context(|| format!("signalling {}", self.node))
    }
}
