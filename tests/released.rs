//! Applications written for versions 0.1.0 and 0.1.1 still compile.
//!
//! Goal: the types that `tandem::client` and `tandem::config` expose gain no variant or field.
//! Method: a match without a wildcard, or a pattern without `..`, for each. Renamed items are used
//! under their old names, with deprecation warnings denied.

use tandem::client::{
    Answer, AskError, ClientOptions, ConnectError, Error, Event, NotDone, Operation, Piece,
    ScanOptions, Unknown,
};
use tandem::config::{Limits, MetaConfig, ServerConfig};
use tandem::protocol::message::{
    AckLevel, Expect, MetaAnswer, MetaRefusal, MetaRequest, ReadLevel, Refusal, Rejection, Request,
};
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
    AckLevel: Every Primary;
    Answer: Found Absent Written Mismatch Rejected Page Refused Forgotten Moved Changes;
    AskError: Unanswered Unknown;
    ConnectError: UnknownName Connections NotStarted;
    Error: NotDone Unknown Rejected Closed;
    Event: Up Down Answer MetaAnswer;
    Expect: Absent Value Revision;
    MetaAnswer: View Status Revived Fenced Refused Space Stopping OwnSpace;
    MetaRefusal: NotAdministrator NotLost NoServers UnknownMember NotMetaserver Unborn Busy
        WouldLoseAll Stopping DiskFull;
    MetaRequest: View Status Revive Fence Space StopCluster OwnSpace;
    NotDone: Refused Deadline TooMany Misfit;
    Operation: Get Put Delete Cas Incr Scan Changes PutFor CasFor;
    Piece: Records Changes Again End;
    ReadLevel: Linearizable Confirmed Any;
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
    Request: operation origin read_level ack_level expiry_ms;
    ScanOptions: after page_items_max;
    ServerConfig: id workers advertise spawn state disk_capacity memory_capacity;
    Status: cluster version servers sets recoveries;
    Timing: heartbeat lease grace suspect complain resign retry queue reconnect stop;
    View: cluster version sets servers dead;
}

// These types are also available under their original paths.
const _: fn(tandem::protocol::message::Operation) -> Operation = |it| it;
const _: fn(tandem::protocol::message::Answer) -> Answer = |it| it;
const _: fn(tandem::protocol::session::NotDone) -> NotDone = |it| it;
const _: fn(tandem::protocol::session::Unknown) -> Unknown = |it| it;

/// The old names are aliases: they denote the same types, and cause no warnings.
#[deny(deprecated)]
mod old_names {
    use std::time::Duration;

    use tandem::client::Fate::{self, Kept, Lost, Pending};
    use tandem::client::Lifetime::{self, Endless, Milliseconds};
    use tandem::client::{
        AskError, CasAnswer, Expect, Lease, Lock, Look, Measure, ReadWithTtl, Result, Session,
        Stat, Ttl, Write, WriteStatus,
    };
    use tandem::protocol::message;

    const _: [Ttl; 4] = [Endless, Milliseconds(1), Lifetime::Unchanged, message::Lifetime::Endless];
    const _: [WriteStatus; 4] = [Kept, Pending, Lost, message::Fate::Unknown];
    const _: Stat = Measure { length: None, expires_in: None };
    const _: fn(Look) -> ReadWithTtl = |it| it;
    const _: fn(&Lock) -> Duration = Lock::lifetime;
    const _: fn(&Lease) -> Duration = Lease::lifetime;

    variants! {
        Fate: Kept Pending Lost Unknown;
    }

    fields! {
        Look: position item expires_in;
        Measure: length expires_in;
    }

    const _: fn(Session, Duration) = |session, ttl| {
        fn is_send(_: impl Future<Output = Result<()>> + Send) {}
        is_send(async move {
            let written: Write = session.put_for("key", "value", ttl).await?;
            let _: CasAnswer = session.cas_for("key", Expect::Absent, "value", ttl).await?;
            let _: Look = session.look("key").await?;
            let _: Measure = session.measure("key").await?;
            let _: std::result::Result<Fate, AskError> =
                session.fate("key", written.position).await;
            Ok(())
        });
    };
}

// Every path, variant, field, method signature and trait implementation that is reachable from
// `tandem::client` or `tandem::config` in a released version. The one exception is the list of
// frame kinds (`wire::Kind`), which follows the wire protocol and differs between all versions.

#[expect(unused, clippy::all, reason = "generated code that is only compiled")]
mod version_0_1_0 {
    include!("kept/api/0.1.0.txt");
}

#[expect(unused, clippy::all, reason = "generated code that is only compiled")]
mod version_0_1_1 {
    include!("kept/api/0.1.1.txt");
}
