//! The clients and sidecars of the transactional workloads, which are killed and paused at random.

use std::collections::BTreeMap;
use std::ops::Range;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tandem_protocol::time::Span;

use super::SIDECAR_PORT;
use crate::Arguments;
use crate::apps::{AppContext, kill_running};
use crate::nodes::{APPLICATIONS, Node};
use crate::shuffle_bag::ShuffleBag;

/// The time between two faults.
const INTERVAL: Range<Span> = Span::from_millis(500)..Span::from_millis(2_500);

/// Some pauses are shorter than the timeout of an intent, and some are longer than a lease's TTL.
const PAUSE: Range<Span> = Span::from_millis(100)..Span::from_millis(2_000);

const POLL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Program {
    Client,
    Sidecar,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill,
    Pause,
}

const FAULTS: &[(Program, Fault, &str)] = &[
    (Program::Client, Fault::Kill, "clients killed"),
    (Program::Client, Fault::Pause, "clients paused"),
    (Program::Sidecar, Fault::Kill, "sidecars killed"),
    (Program::Sidecar, Fault::Pause, "sidecars paused"),
];

/// The number of faults of each kind.
pub type FaultCounts = BTreeMap<&'static str, u64>;

/// One client and one sidecar on each application node.
pub struct Processes {
    context: AppContext,
    arguments: Arguments,
    running: BTreeMap<(Node, Program), Child>,
    /// The number of the newest client process.
    clients: u64,
}

impl Processes {
    /// # Errors
    /// A process cannot start.
    pub fn start(context: &AppContext, arguments: &Arguments) -> Result<Processes> {
        let (context, arguments) = (context.clone(), arguments.clone());
        let mut processes = Processes { context, arguments, running: BTreeMap::new(), clients: 0 };
        for node in (1..=APPLICATIONS).map(Node::Application) {
            processes.spawn(node, Program::Sidecar)?;
            processes.spawn(node, Program::Client)?;
        }
        Ok(processes)
    }

    /// Injects faults until the cluster is healed, and stops the processes once the clients have
    /// succeeded again.
    ///
    /// # Errors
    /// A process cannot be controlled.
    pub fn run(mut self) -> Result<FaultCounts> {
        let context = self.context.clone();
        let (mut rng, mut bag) = (context.rng("transactions"), ShuffleBag::new(FAULTS));
        let mut counts = FaultCounts::new();
        while context.sleep_unless_healed(rng.span(INTERVAL.start, INTERVAL.end)) {
            if context.is_suspended() {
                self.signal_clients(Signal::STOP)?;
                context.wait_while_suspended();
                self.signal_clients(Signal::CONT)?;
                break;
            }
            let node = Node::Application(rng.between(1, APPLICATIONS.into()) as u8);
            let (program, fault, name) = bag.draw(&mut rng);
            context.record(node, &format!("{fault:?} of the {program:?}"))?;
            match fault {
                Fault::Kill => {
                    self.kill(node, program)?;
                    self.spawn(node, program)?;
                }
                Fault::Pause => {
                    let length = rng.span(PAUSE.start, PAUSE.end);
                    context.pause(&self.running[&(node, program)], length)?;
                }
            }
            *counts.entry(name).or_default() += 1;
        }
        self.running.values_mut().for_each(|child| drop(child.stdin.take()));
        for node in (1..=APPLICATIONS).map(Node::Application) {
            self.await_client(node)?;
            self.kill(node, Program::Sidecar)?;
        }
        Ok(counts)
    }

    fn spawn(&mut self, node: Node, program: Program) -> Result<()> {
        let mut command = match program {
            Program::Client => self.next_client(),
            Program::Sidecar => {
                let mut command = self.context.cluster.client_command();
                command.args(["--timeout", "1s", "--resp", &SIDECAR_PORT.to_string()]);
                command.args(["--resp-threads", "2"]);
                command
            }
        };
        if node == Node::Application(1) {
            // Its transactions are staged, as if they were large (rule 61).
            command.env("TANDEM_STAGED_OPERATIONS", "2");
        }
        self.running.insert((node, program), self.context.spawn(node, &mut command)?);
        Ok(())
    }

    fn next_client(&mut self) -> Command {
        self.clients += 1;
        // This path stays valid if the executable is rebuilt during the run.
        let mut command = Command::new(format!("/proc/{}/exe", std::process::id()));
        command.arg("--binary").arg(&self.arguments.binary);
        command.arg("--folder").arg(&self.context.directory);
        command.args(["--client", &self.clients.to_string()]);
        command.args(["--seed", &self.context.seed.to_string()]);
        command.args(self.arguments.tear_transactions.then_some("--tear-transactions"));
        command.stdin(Stdio::piped());
        command
    }

    fn kill(&mut self, node: Node, program: Program) -> Result<()> {
        let child = self.running.remove(&(node, program)).context("it was started")?;
        kill_running(child, &format!("the {program:?} of {node}"))
    }

    fn signal_clients(&self, signal: Signal) -> Result<()> {
        let clients = self.running.iter().filter(|((_, program), _)| *program == Program::Client);
        for (_, client) in clients {
            kill_process(Pid::from_child(client), signal).context("signalling a client")?;
        }
        Ok(())
    }

    fn await_client(&mut self, node: Node) -> Result<()> {
        let child = self.running.get_mut(&(node, Program::Client)).context("it was started")?;
        while !self.context.is_past_deadline() && child.try_wait()?.is_none() {
            std::thread::sleep(POLL);
        }
        let Some(status) = child.try_wait()? else {
            let failure = format!("transactions: no progress at {node} after the last fault");
            self.context.failure_log.record(failure);
            return self.kill(node, Program::Client);
        };
        ensure!(status.success(), "the client of {node} failed ({status})");
        Ok(())
    }
}
