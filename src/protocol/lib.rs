//! The protocol's types, messages and wire format, and the trait of its state machines. A state
//! machine is sans-I/O: it receives the time and an input, and returns effects.
//!
//! ```text
//!            inputs                    effects
//!   driver ----------> Machine::handle ---------> driver (network, store, timers)
//!   (production, simulator and model checker drive the same machines)
//! ```
//!
//! Nothing here reads a clock or a random source, logs, awaits or touches a file. All iterated
//! state is in ordered collections, so equal inputs produce equal effects.

pub use tandem_collections as collections;

pub mod damage;
pub mod database;
pub mod encoding;
pub mod evaluate;
pub mod identity;
pub mod key_counts;
pub mod keyspace;
pub mod lateness;
pub mod limits;
mod log_entry;
pub mod majority;
pub mod merged;
pub mod message;
pub mod mutants;
pub mod overload;
pub mod placement;
pub mod records;
pub mod row;
pub mod settings;
pub mod space;
pub mod status;
pub mod system;
pub mod text;
pub mod time;
pub mod timing;
pub mod token;
pub mod ttl_clock;
pub mod types;
pub mod view;
pub mod voter_encoding;
pub mod wire;

use time::Time;

/// A protocol state machine.
///
/// `handle` consumes one input at local time `now` (never smaller than an earlier `now`) and
/// appends the effects to perform, in order. A driver calls `handle` with the machine's own
/// `Tick` input when `deadline` is reached, and feeds completions of effects back as inputs.
pub trait Machine {
    type Input;
    type Effect;

    /// Handles one input.
    fn handle(&mut self, now: Time, input: Self::Input, effects: &mut Vec<Self::Effect>);

    /// The next local time at which the machine needs a `Tick`, if any.
    fn deadline(&self) -> Option<Time>;
}
