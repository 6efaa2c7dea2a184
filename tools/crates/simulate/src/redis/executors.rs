//! Production script executors, for all servers of the world.
//!
//! A script blocks while it waits for its results, so each executor has a thread. Only one thread
//! runs at a time, so a seed still determines the run.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};

use tandem_os::clock::LentClock;
use tandem_protocol::message::{DeclineReason, FromExecutor, ScriptResult, ToExecutor};
use tandem_protocol::mutants::inheriting;
use tandem_redis::ScriptExecutor;
use tandem_sim::World;
use tandem_sim::rng::Rng;
use tandem_sim::stats::counts::Count;
use tandem_sim::world::executors::RunId;

/// The probability that an executor crashes instead of answering.
const CRASH_PPM: u64 = 20_000;

const STACK_BYTES: usize = 8 << 20;

#[derive(Default)]
pub struct Executors {
    idle: Vec<ExecutorThread>,
    /// The executors that wait for results.
    busy: BTreeMap<RunId, ExecutorThread>,
}

/// The thread ends when this is dropped.
struct ExecutorThread {
    messages: Sender<(ToExecutor, LentClock)>,
    answers: Receiver<FromExecutor>,
}

impl Executors {
    /// Delivers the servers' messages, and passes the answers to the world.
    pub fn run(&mut self, world: &mut World, rng: &mut Rng) {
        self.busy.retain(|&id, _| world.is_alive(id));
        while let Some((id, message)) = world.executors.inbox.pop_front() {
            let executor = match message {
                ToExecutor::Run(_) => self.idle.pop().unwrap_or_else(ExecutorThread::start),
                _ if let Some(executor) = self.busy.remove(&id) => executor,
                _ => continue,
            };
            if message != ToExecutor::Cancel && rng.chance(CRASH_PPM) {
                world.counts.add(Count::ExecutorCrashes, 1);
                let crashed = ScriptResult::Declined(DeclineReason::Crashed);
                world.answer_from_executor(id, FromExecutor::Ended(crashed));
                continue;
            }
            let answer = executor.exchange(message);
            match answer {
                FromExecutor::Steps(_) => drop(self.busy.insert(id, executor)),
                FromExecutor::Ended(_) | FromExecutor::Mispredicted => self.idle.push(executor),
            }
            world.answer_from_executor(id, answer);
        }
    }
}

impl ExecutorThread {
    fn start() -> ExecutorThread {
        let ((messages, inbox), (outbox, answers)) = (channel(), channel());
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
        thread.spawn(inheriting(move || serve(inbox, &outbox))).expect("a thread can be started");
        ExecutorThread { messages, answers }
    }

    fn exchange(&self, message: ToExecutor) -> FromExecutor {
        self.messages.send((message, LentClock::of_current_thread())).expect("the thread waits");
        self.answers.recv().expect("an executor does not panic")
    }
}

fn serve(inbox: Receiver<(ToExecutor, LentClock)>, outbox: &Sender<FromExecutor>) {
    let inbox = Arc::new(Mutex::new(inbox));
    let receive = move || {
        let (message, clock) = inbox.lock().ok()?.recv().ok()?;
        clock.adopt();
        Some(message)
    };
    let mut executor = ScriptExecutor::default();
    while let Some(ToExecutor::Run(start)) = receive() {
        let (receive, steps_outbox) = (receive.clone(), outbox.clone());
        let link = Box::new(move |steps| {
            steps_outbox.send(steps).ok()?;
            if let ToExecutor::Results(results) = receive()? { Some(results) } else { None }
        });
        // The world may have ended.
        let _ = outbox.send(executor.run(start, link));
    }
}
