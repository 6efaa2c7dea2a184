//! Scripts, and procedures such as `LMOVE`: commands that compute their writes from their reads.
//!
//! `run` is their only entry, and decides where they run:
//!
//! ```text
//!   run --> at_primary --declined--+-- a pipeline --> groups --+--> optimistic --> evaluation
//!           (rule 68)              +-- one transaction --------+    (rule 58)
//! ```
//!
//! | File | Content |
//! |---|---|
//! | `at_primary.rs` | sends commands in one key set to its primary |
//! | `groups.rs` | lets the pipelines of several connections share a commit |
//! | `optimistic.rs` | commits in the sidecar, and retries conflicts |
//! | `evaluation.rs`, `buffered_keys.rs` | run the commands of one attempt, and guess their keys |
//! | `listing.rs` | `KEYS` and `SCAN` inside a transaction |

mod at_primary;
mod buffered_keys;
mod evaluation;
mod groups;
mod listing;
mod optimistic;

use futures_util::future::LocalBoxFuture;

use self::at_primary::Offer;
pub use self::evaluation::{Unit, apply_all, read_in_advance};
pub use self::groups::run_oversized;
use crate::execution::runner::{CommandResult, CommandRunner, WatchGuards};
use crate::execution::shared::declined_scripts::ParsedCall;
use crate::resp::reply::RespReply;

/// Which of the commands take effect together.
#[derive(Clone, Copy)]
pub enum Atomicity<'a> {
    /// The commands are a pipeline, and each is a transaction.
    EachCommand,
    /// The commands are one transaction, which needs these guards to hold.
    AllCommands(&'a WatchGuards),
}

pub enum Outcome {
    /// A result for each command. Only those of a pipeline can be failures.
    Finished(Vec<CommandResult>),
    GuardFailed,
    /// The one transaction has failed.
    Failed(RespReply),
}

impl Outcome {
    /// The results of `count` commands that had no guards.
    pub fn into_results(self, count: usize) -> Vec<CommandResult> {
        match self {
            Outcome::Finished(results) => results,
            Outcome::Failed(error) => vec![Err(error); count],
            Outcome::GuardFailed => unreachable!("no key is watched"),
        }
    }
}

/// Runs commands that are not local. The future is boxed, so that its code exists only once.
pub fn run<'a>(
    runner: &'a CommandRunner,
    mut commands: Vec<ParsedCall>,
    atomicity: Atomicity<'a>,
) -> LocalBoxFuture<'a, Outcome> {
    Box::pin(async move {
        // A primary takes a prefix of a pipeline, and a transaction only as a whole.
        let mut results = match at_primary::offer(runner, &commands, atomicity).await {
            Offer::Answered(outcome) => return outcome,
            Offer::DeclinedAfter(results) => results,
        };
        match atomicity {
            Atomicity::EachCommand => {
                let rest = commands.split_off(results.len());
                results.extend(Box::pin(groups::run(runner, rest)).await);
                Outcome::Finished(results)
            }
            Atomicity::AllCommands(guards) => Box::pin(optimistic::run(runner, commands, guards))
                .await
                .unwrap_or_else(Outcome::Failed),
        }
    })
}
