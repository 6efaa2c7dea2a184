//! The link between servers and script executors (rule 68). The application of `Feature::Redis`
//! runs the executors, and the world records the steps and results of each script for the oracle.

use std::collections::{BTreeMap, VecDeque};

use tandem_protocol::message::{FromExecutor, ScriptResult, ScriptStep, StepBoundary, ToExecutor};
use tandem_protocol::time::Span;
use tandem_protocol::types::{ServerId, Value};
use tandem_replication::effect::{ScriptRun, WorkerInput};

use crate::Process;
use crate::oracle::Fact;
use crate::oracle::semantics::script::ScriptTrace;
use crate::world::{Event, World};

/// Most answers of an executor are fast, and some outlast the timeout of a script.
const ANSWER_TIME_MAX: Span = Span::from_millis(1_500);
const SLOW_PPM: u64 = 30_000;

/// A run in one of the world's servers.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub struct RunId {
    pub server: ServerId,
    pub process: Process,
    pub run: ScriptRun,
}

#[derive(Clone, Debug, Default)]
pub struct Executors {
    /// The messages that the application has yet to deliver.
    pub inbox: VecDeque<(RunId, ToExecutor)>,
    /// The program of each run, and what it has done so far.
    traces: BTreeMap<RunId, (Value, ScriptTrace)>,
}

impl World {
    /// Performs `WorkerEffect::ToExecutor`.
    pub(super) fn send_to_executor(&mut self, id: RunId, message: ToExecutor) {
        let traces = &mut self.executors.traces;
        match &message {
            ToExecutor::Run(start) => {
                traces.insert(id, (start.program.clone(), ScriptTrace::default()));
            }
            ToExecutor::Results(results) => {
                let (_, trace) = traces.get_mut(&id).expect("results belong to a run");
                trace.results.extend_from_slice(&results.results);
            }
            ToExecutor::Cancel => drop(traces.remove(&id)),
        }
        self.executors.inbox.push_back((id, message));
    }

    /// Delivers an executor's answer after a random delay.
    pub fn answer_from_executor(&mut self, id: RunId, message: FromExecutor) {
        let Some((program, trace)) = self.executors.traces.get_mut(&id) else { return };
        match &message {
            FromExecutor::Steps(steps) => {
                for ScriptStep { boundary, step } in steps {
                    let number = trace.transactions.last().copied().unwrap_or(0);
                    let is_next = *boundary == StepBoundary::Transaction;
                    trace.transactions.push(number + u32::from(is_next));
                    trace.steps.push(step.clone());
                }
            }
            FromExecutor::Ended(ScriptResult::Finished(replies)) => {
                let (program, trace) = (program.clone(), trace.clone());
                self.record(Fact::ScriptRan { program: &program, replies, trace: &trace });
            }
            FromExecutor::Ended(ScriptResult::Declined(_)) | FromExecutor::Mispredicted => {}
        }
        let halvings = if self.rng.chance(SLOW_PPM) { self.rng.below(6) } else { 10 };
        let at = self.now() + self.rng.span(Span::ZERO, ANSWER_TIME_MAX.scaled(1, 1 << halvings));
        let RunId { server, process, run } = id;
        let input = Box::new(WorkerInput::FromExecutor { run, message });
        self.events.schedule(at, Event::Input { server, process, input });
    }

    /// Whether the server of a run is still the process that has started it.
    #[must_use]
    pub fn is_alive(&self, id: RunId) -> bool {
        self.running(id.server).is_some_and(|running| running.number == id.process)
    }
}
