//! The scripts and procedures that primaries decline, and when to offer them again (rule 68).

use std::collections::HashMap;

use parking_lot::Mutex;
use tandem_protocol::database::Database;
use xxhash_rust::xxh3::xxh3_64;

use crate::commands::CommandCall;
use crate::commands::parsed::ParsedCommand;

/// A script that is always declined is still offered once in this many calls.
const SKIPPED_CALLS_MAX: u32 = 1_024;

/// The most scripts whose declines are remembered.
const DECLINED_SCRIPTS_MAX: usize = 10_000;

/// A command as it was sent, and as it was parsed.
pub type ParsedCall = (CommandCall, ParsedCommand);

/// Exponential backoff, counted in calls, for the scripts and procedures that primaries decline.
#[derive(Default)]
pub struct DeclinedScripts(Mutex<HashMap<ScriptName, Backoff>>);

/// The hash of a script's digest or of a procedure's name, in a database.
type ScriptName = (u64, Database);

#[derive(Default)]
struct Backoff {
    /// The calls to skip after the next decline.
    next: u32,
    left: u32,
}

impl DeclinedScripts {
    /// Counts a call of each command, and returns whether one of them is backing off.
    pub fn skips<'a>(&self, commands: impl Iterator<Item = &'a ParsedCall>) -> bool {
        let mut all = self.0.lock();
        let mut skips = false;
        for name in commands.filter_map(name_of) {
            if let Some(backoff) = all.get_mut(&name).filter(|backoff| backoff.left > 0) {
                backoff.left -= 1;
                skips = true;
            }
        }
        skips
    }

    pub fn on_answer(&self, commands: &[&ParsedCall], is_declined: bool) {
        let mut all = self.0.lock();
        if all.len() >= DECLINED_SCRIPTS_MAX {
            all.clear();
        }
        for name in commands.iter().copied().filter_map(name_of) {
            if !is_declined {
                all.remove(&name);
            } else if let backoff @ Backoff { left: 0, .. } = all.entry(name).or_default() {
                backoff.left = backoff.next;
                backoff.next = (2 * backoff.next + 1).min(SKIPPED_CALLS_MAX);
            }
        }
    }
}

/// `None` for a command that consists of steps.
pub fn name_of((call, parsed): &ParsedCall) -> Option<ScriptName> {
    let name = match parsed {
        ParsedCommand::Eval(script) if let Some(function) = &script.function => {
            return Some((xxh3_64(function), call.database));
        }
        ParsedCommand::Eval(script) => &script.program.digest,
        ParsedCommand::Atomic(_) => call.spec.name,
        _ => return None,
    };
    Some((xxh3_64(name.as_bytes()), call.database))
}
