//! Programs that were written for version 0.1.0 still compile.
//!
//! Goal: the types that `tandem::client` and `tandem::config` hand out gain no variant or field.
//! Method: a match without a wildcard, or a pattern without `..`, for each.

use tandem::client::{
    Answer, AskError, ClientOptions, ConnectError, Error, Event, NotDone, Operation, Piece,
    ScanOptions, Unknown,
};
use tandem::config::{Limits, MetaConfig, ServerConfig};
use tandem::protocol::message::{MetaAnswer, MetaRefusal, MetaRequest, Refusal, Rejection};
use tandem::protocol::meta::Status;
use tandem::protocol::timing::Timing;
use tandem::protocol::view::View;

macro_rules! variants {
    ($($name:ident: $($variant:ident)*;)*) => {
        $(const _: fn($name) = |it| match it { $($name::$variant { .. } => {})* };)*
    };
}

macro_rules! fields {
    ($($name:ident: $($field:ident)*;)*) => {
        $(const _: fn($name) = |$name { $($field: _),* }| {};)*
    };
}

variants! {
    Answer: Found Absent Written Mismatch Rejected Page Refused Forgotten Moved Changes;
    AskError: Unanswered Unknown;
    ConnectError: UnknownName Connections NotStarted;
    Error: NotDone Unknown Rejected Closed;
    Event: Up Down Answer MetaAnswer;
    MetaAnswer: View Status Revived Fenced Refused Space Stopping OwnSpace;
    MetaRefusal: NotAdministrator NotLost NoServers UnknownMember NotMetaserver Unborn Busy
        WouldLoseAll Stopping DiskFull;
    MetaRequest: View Status Revive Fence Space StopCluster OwnSpace;
    NotDone: Refused Deadline TooMany Misfit;
    Operation: Get Put Delete Cas Incr Scan Changes PutFor CasFor;
    Piece: Records Changes Again End;
    Refusal: NotPrimary Busy BaseNeeded KeyTooLarge ValueTooLarge EmptyKey BelowWriteFloor Lost
        Unborn UnknownSet Unsupported Malformed TooManyExpire Full;
    Rejection: NotANumber Overflow ChangesForgotten;
    Unknown: Deadline Forgotten Refused Earlier Misfit;
}

fields! {
    ClientOptions: cluster metaserver endpoints authority certificate key limits timeout
        outstanding_max connections;
    Limits: key_bytes_max value_bytes_max;
    MetaConfig: listen advertise client_listen client_advertise state;
    ScanOptions: after page_items_max;
    ServerConfig: id workers advertise spawn state disk_capacity memory_capacity;
    Status: cluster version servers sets recoveries;
    Timing: heartbeat lease grace suspect complain resign retry queue reconnect stop;
    View: cluster version sets servers dead;
}
