//! Lets blocked clients go before the later commands of the connection that has pushed (rule 55).
//!
//! Redis serves blocked clients before any later command. Here, that costs round trips, so only
//! reads and commands that remove the elements wait. Producers and scripts never do.

use std::time::Duration;

use bytes::Bytes;

use crate::commands::{CommandCall, CommandFlag, CommandSpec};
use crate::execution::shared::blocked_clients::{BlockedClients, YIELDED_KEYS_MAX};

/// The longest delay of a command that lets blocked clients go first.
const YIELD_TIMEOUT: Duration = Duration::from_millis(500);

/// What a command does with the elements of a list or sorted set that blocked clients wait for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum ElementUse {
    Read,
    /// Removes elements from any of its keys.
    Remove,
    /// Removes elements from its first key, and adds them to its second key.
    Move,
    /// Any other write. This includes trims and TTLs, which producers send with each push.
    Add,
}

impl ElementUse {
    fn of(command: &CommandSpec) -> ElementUse {
        if command.has(CommandFlag::RemovesElements) {
            ElementUse::Remove
        } else if command.has(CommandFlag::MovesElements) {
            ElementUse::Move
        } else if command.is_write {
            ElementUse::Add
        } else {
            ElementUse::Read
        }
    }

    /// The number of leading keys to which the command adds nothing.
    fn source_count(self) -> usize {
        match self {
            ElementUse::Read | ElementUse::Remove => usize::MAX,
            ElementUse::Move => 1,
            ElementUse::Add => 0,
        }
    }
}

/// The keys that a connection has written while clients were blocked on them.
#[derive(Default)]
pub struct AwaitedKeys {
    /// Written by earlier commands.
    earlier: Vec<Bytes>,
    /// Written by the current command or `MULTI`, which cannot wait for its own writes.
    current: Vec<Bytes>,
}

impl AwaitedKeys {
    /// Starts the next command, and returns whether it must wait. `sources` are stored keys.
    fn must_wait(
        &mut self,
        element_use: ElementUse,
        mut sources: impl Iterator<Item = Bytes>,
        is_in_multi: bool,
    ) -> bool {
        if !is_in_multi {
            for key in self.current.drain(..) {
                if self.earlier.len() < YIELDED_KEYS_MAX && !self.earlier.contains(&key) {
                    self.earlier.push(key);
                }
            }
        }
        match element_use {
            _ if self.earlier.is_empty() => false,
            ElementUse::Read => !is_in_multi && sources.next().is_some(),
            _ => sources.any(|key| self.earlier.contains(&key)),
        }
    }

    /// Starts the next command, and returns whether it must wait for `until_served`.
    pub fn on_command(
        &mut self,
        blocked: &BlockedClients,
        call: &CommandCall,
        is_in_multi: bool,
    ) -> bool {
        if blocked.is_empty() {
            *self = AwaitedKeys::default();
            return false;
        }
        let element_use = ElementUse::of(call.spec);
        let count = element_use.source_count();
        let sources = call.key_names().take(count).map(|name| call.database.key(name));
        let must_wait = self.must_wait(element_use, sources, is_in_multi);
        for name in call.key_names().skip(count) {
            blocked.note_write(&call.database.key(name), &mut self.current);
        }
        must_wait
    }

    /// Lets the blocked clients go first, after the earlier commands have run.
    pub async fn until_served(&mut self, blocked: &BlockedClients) {
        let keys = std::mem::take(&mut self.earlier);
        // The next command is correct without the delay.
        let _ = tokio::time::timeout(YIELD_TIMEOUT, blocked.until_served(keys)).await;
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a command that could take a pushed element waits for blocked clients, and a producer
    //! does not.
    //! Method: commands by hand, after a push to the awaited key `q`.

    use super::*;
    use crate::commands::find;

    fn must_wait(keys: &mut AwaitedKeys, line: &'static str, is_in_multi: bool) -> bool {
        let args: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
        let command = find(&args[0]).expect("the command exists");
        let element_use = ElementUse::of(command);
        let sources = command.keys_of(&args).take(element_use.source_count()).cloned();
        keys.must_wait(element_use, sources, is_in_multi)
    }

    #[test]
    fn only_reads_and_removals_wait() {
        let mut keys = AwaitedKeys { earlier: Vec::new(), current: vec!["q".into()] };
        assert!(!must_wait(&mut keys, "LPOP q", true), "the push is in the same MULTI");
        assert!(must_wait(&mut keys, "LLEN q", false));
        assert!(!must_wait(&mut keys, "LLEN q", true));
        for is_in_multi in [false, true] {
            for line in ["LPOP q", "DEL a q", "LMOVE q a LEFT LEFT", "ZMPOP 2 a q MIN"] {
                assert!(must_wait(&mut keys, line, is_in_multi), "{line}");
            }
            for line in ["LPUSH q 1", "LTRIM q 0 9", "EVAL s 1 q", "DEL a", "RPOPLPUSH a q"] {
                assert!(!must_wait(&mut keys, line, is_in_multi), "{line}");
            }
        }
    }
}
