//! The event loop of a state machine: it passes each input to the machine, and hands the resulting
//! effects to the runtime.
//!
//! ```text
//!   readers, timers, completions --input--> Driver --handle--> machine
//!                                             |  ^
//!                                      perform |  | synchronous completions
//!                                             v  |
//!                                           Runtime
//! ```
//!
//! A driver runs on one thread, and connection readers call it directly. The timer task flushes the
//! output of a batch of inputs. It runs after all readers that are ready, so that their output
//! shares messages.
//!
//! Invariant: the time of an input is read after the input has arrived. In particular, the lease
//! check of a read uses a time after its lookup (rule 2).

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::Machine;
use tandem_protocol::time::{Span, Time};
use tokio::sync::Notify;

/// Once the ticks of one turn have taken this long, other tasks run before the next tick. A request
/// takes about five turns, and would otherwise wait for four slices of a large batch in each.
const SETTLE_TIME_MAX: Span = Span::from_micros(250);

/// Performs a state machine's effects.
pub trait EffectRuntime<M: Machine> {
    /// Announces the time of the inputs whose effects follow, which saves a clock reading.
    fn on_input(&mut self, _now: Time) {}

    /// Performs one effect. Synchronous completions are appended to `inputs`. Asynchronous ones
    /// arrive later through the `DriverHandle`.
    fn perform(&mut self, effect: M::Effect, inputs: &mut VecDeque<M::Input>);

    /// Is called after the machine has handled some inputs, and before it flushes their output. The
    /// machine handles the result next.
    fn follow_up(&mut self, _machine: &M) -> Option<M::Input> {
        None
    }

    /// Whether this turn's effects have buffered work for `settle`.
    fn is_due(&self) -> bool {
        false
    }

    /// Ends a turn of the event loop by flushing the buffered work.
    fn settle(&mut self) {}
}

/// A state machine that the driver wakes at its deadlines.
pub trait Tickable: Machine {
    /// The input that reports that the deadline has passed.
    fn tick() -> Self::Input;
}

/// A state machine and its runtime.
pub struct Driver<M: Machine, S> {
    pub machine: M,
    pub runtime: S,
    inputs: VecDeque<M::Input>,
    effects: Vec<M::Effect>,
    /// The time of the last input.
    now: Time,
}

/// A shared, single-threaded handle to a driver.
pub struct DriverHandle<M: Machine, S> {
    driver: Rc<RefCell<Driver<M, S>>>,
    timer: Rc<DriverTimer>,
}

impl<M: Machine, S> Clone for DriverHandle<M, S> {
    fn clone(&self) -> DriverHandle<M, S> {
        DriverHandle { driver: self.driver.clone(), timer: self.timer.clone() }
    }
}

/// The state of the timer task, including its next wakeup.
struct DriverTimer {
    armed: Cell<Option<Time>>,
    changed: Notify,
    /// Notified after the machine has handled its due work.
    settled: Notify,
}

impl<M: Tickable, S: EffectRuntime<M>> Driver<M, S> {
    /// Handles `inputs`, and then all synchronous completions of their effects. Inputs that are
    /// waiting at the same time share one clock reading.
    fn process(&mut self, inputs: impl IntoIterator<Item = M::Input>) {
        self.read_clock();
        inputs.into_iter().for_each(|input| self.handle(input));
        loop {
            self.inputs.extend(self.runtime.follow_up(&self.machine));
            if self.inputs.is_empty() {
                return;
            }
            self.read_clock();
            for _ in 0..self.inputs.len() {
                let Some(completion) = self.inputs.pop_front() else { break };
                self.handle(completion);
            }
        }
    }

    fn read_clock(&mut self) {
        self.now = clock::now();
        self.runtime.on_input(self.now);
    }

    fn handle(&mut self, input: M::Input) {
        self.machine.handle(self.now, input, &mut self.effects);
        for effect in self.effects.drain(..) {
            self.runtime.perform(effect, &mut self.inputs);
        }
    }

    /// Lets the state machine handle its due work, and returns its next deadline.
    fn settle(&mut self) -> Option<Time> {
        // Bounded, so that a machine that is always due cannot monopolize the thread.
        let mut started = None;
        for _ in 0..4 {
            let Some(deadline) = self.machine.deadline() else { break };
            let now = clock::now();
            if deadline > now || now.since(*started.get_or_insert(now)) >= SETTLE_TIME_MAX {
                break;
            }
            self.process([M::tick()]);
        }
        self.runtime.settle();
        self.machine.deadline()
    }
}

impl<M: Tickable + 'static, S: EffectRuntime<M> + 'static> DriverHandle<M, S> {
    /// Creates a driver for `machine`. The caller must also spawn `run_timer`.
    pub fn new(machine: M, runtime: S) -> DriverHandle<M, S> {
        let (inputs, effects, now) = (VecDeque::new(), Vec::new(), clock::now());
        let driver = Driver { machine, runtime, inputs, effects, now };
        DriverHandle {
            driver: Rc::new(RefCell::new(driver)),
            timer: Rc::new(DriverTimer {
                armed: Cell::new(None),
                changed: Notify::new(),
                settled: Notify::new(),
            }),
        }
    }

    /// Passes one input of a batch to the machine.
    ///
    /// # Panics
    /// If called while the driver is handling an input. A runtime must defer such calls.
    pub fn input(&self, input: M::Input) {
        self.inputs([input]);
    }

    /// Like `input`, for inputs that have all arrived. Their completions follow the last of them.
    pub fn inputs(&self, inputs: impl IntoIterator<Item = M::Input>) {
        self.driver.borrow_mut().process(inputs);
    }

    /// The time of the machine's last input, completions included.
    #[must_use]
    pub fn now(&self) -> Time {
        self.driver.borrow().now
    }

    /// Ends a batch. Its buffered work is flushed in the same turn of the event loop, together with
    /// that of the turn's other batches.
    pub fn settle(&self) {
        let driver = self.driver.borrow();
        let armed = self.timer.armed.get();
        let sooner = |deadline| armed.is_none_or(|armed| deadline < armed);
        if driver.runtime.is_due() || driver.machine.deadline().is_some_and(sooner) {
            self.timer.changed.notify_one();
        }
    }

    /// Passes a batch of one input to the machine.
    pub fn submit(&self, input: M::Input) {
        self.input(input);
        self.settle();
    }

    /// Gives access to the machine and its runtime between inputs.
    pub fn with<R>(&self, action: impl FnOnce(&mut M, &mut S) -> R) -> R {
        let driver = &mut *self.driver.borrow_mut();
        action(&mut driver.machine, &mut driver.runtime)
    }

    /// Waits until `condition` is true. It is checked each time the machine has handled its due
    /// work.
    pub async fn until(&self, condition: impl Fn(&M) -> bool) {
        while !self.with(|machine, _| condition(machine)) {
            self.timer.settled.notified().await;
        }
    }

    /// Runs the machine's due work after each turn and at its deadlines. Never returns.
    pub async fn run_timer(self) {
        let mut sleep = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        let mut slept_until = None;
        loop {
            let deadline = self.driver.borrow_mut().settle();
            self.timer.armed.set(deadline);
            self.timer.settled.notify_waiters();
            let Some(deadline) = deadline else {
                self.timer.changed.notified().await;
                continue;
            };
            if deadline <= clock::now() {
                // The machine has more to do, but other tasks run first.
                tokio::task::yield_now().await;
                continue;
            }
            if slept_until != Some(deadline) {
                let wait = Duration::from(deadline.since(clock::now()));
                sleep.set(tokio::time::sleep(wait));
                slept_until = Some(deadline);
            }
            tokio::select! {
                biased;
                () = self.timer.changed.notified() => {}
                () = sleep.as_mut() => slept_until = None,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: inputs share a clock reading, but no completion has a time from before its effect.
    //! Method: a machine whose inputs each cause a chain of synchronous completions.

    use super::*;

    /// An input is the number of completions that are left in its chain.
    #[derive(Default)]
    struct Chains {
        handled: Vec<(u8, Time)>,
    }

    impl Machine for Chains {
        type Input = (u8, Time);
        type Effect = u8;

        fn handle(&mut self, now: Time, (left, arrival): (u8, Time), effects: &mut Vec<u8>) {
            assert!(arrival <= now, "the clock was read before the input arrived");
            self.handled.push((left, now));
            effects.extend(left.checked_sub(1));
        }

        fn deadline(&self) -> Option<Time> {
            None
        }
    }

    impl Tickable for Chains {
        fn tick() -> (u8, Time) {
            (0, Time(0))
        }
    }

    struct Completer;

    impl EffectRuntime<Chains> for Completer {
        fn perform(&mut self, left: u8, inputs: &mut VecDeque<(u8, Time)>) {
            inputs.push_back((left, clock::now()));
        }
    }

    #[test]
    fn each_round_of_completions_has_one_later_clock_reading() {
        let driver = DriverHandle::new(Chains::default(), Completer);
        driver.inputs([(2, clock::now()); 3]);
        let handled = driver.with(|machine, _| machine.handled.clone());
        let order: Vec<u8> = handled.iter().map(|&(left, _)| left).collect();
        assert_eq!(order, [2, 2, 2, 1, 1, 1, 0, 0, 0]);
        assert!(handled.chunks(3).all(|round| round.iter().all(|it| *it == round[0])));
    }
}
