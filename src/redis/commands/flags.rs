//! The properties of a command that decide when and where it may run. Each is set in the command's
//! row of the table.

/// One property of a command.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CommandFlag {
    /// Allowed before the client has authenticated.
    AllowedBeforeAuth,
    /// Allowed for a RESP2 client that has subscriptions.
    AllowedForSubscriber,
    /// Runs at once after `MULTI`, instead of being queued.
    NeverQueued,
    /// An error after `MULTI`.
    RefusedInMulti,
    /// A script cannot call it. It is not even parsed there, because that can have side effects.
    RefusedInScript,
    /// Parsing it reads or changes the script cache, so it is parsed only when it runs.
    UsesScriptCache,
    /// Needs the user's current functions before it is parsed.
    CallsFunction,
    /// `FUNCTION`, after which the functions are read again.
    ManagesFunctions,
    /// `MULTI`.
    StartsTransaction,
    /// `EXEC`, which counts as a write. The slow log shows the queued commands instead.
    RunsTransaction,
    /// Its argument is the database of the commands that are queued after it.
    SelectsDatabase,
    /// Its reply to a RESP2 subscriber has the form of a message.
    RepliesAsMessage,
    /// Its reply is the wall clock, which stands still in a script.
    ReadsClock,
    /// Its reply shows whether its keys exist, so it counts as hits and misses.
    CountsLookups,
    /// Replaces its keys, so an optimistic transaction does not read them in advance.
    Overwrites,
    /// Removes elements from any of its keys, so blocked clients go first (rule 55).
    RemovesElements,
    /// Its arguments can be patterns of further keys, and any key after its first is a destination.
    ReadsUndeclaredKeys,
    /// An earlier `CLIENT CACHING` applies to the command after this one.
    KeepsCachingChoice,
    /// Like `RemovesElements` for its first key. It adds the elements to its second key.
    MovesElements,
}

/// A set of `CommandFlag`s.
#[derive(Clone, Copy)]
pub(super) struct CommandFlags(u32);

impl CommandFlags {
    pub const NONE: CommandFlags = CommandFlags(0);

    pub const fn with(self, flag: CommandFlag) -> CommandFlags {
        CommandFlags(self.0 | 1 << flag as u32)
    }

    pub fn contains(self, flag: CommandFlag) -> bool {
        self.0 & 1 << flag as u32 != 0
    }
}
