//! What stands behind the options of a command line.

use std::fmt::Display;
use std::time::Duration;

use encoding_rs::Encoding;
use tandem_protocol::types::{Incarnation, LossEpoch, Member, Op, Revision, ServerId};
use tandem_server::say;

use crate::run::Leased;

/// The shortest time between two looks at the status.
const WATCH_MIN: Duration = Duration::from_millis(50);

/// What an option or its environment variable says; nothing if that is empty, as orchestrators
/// leave it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Given<T>(pub Option<T>);

/// Reads an option that may be empty.
pub(super) fn given<T, E: Display>(
    read: impl Fn(&str) -> Result<T, E> + Clone,
) -> impl Fn(&str) -> Result<Given<T>, String> + Clone {
    move |text| match text {
        "" => Ok(Given(None)),
        text => read(text).map(|it| Given(Some(it))).map_err(|error| error.to_string()),
    }
}

/// What stands between two columns.
pub(super) fn separator(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        [byte] => Ok(*byte),
        b"\\t" | b"tab" => Ok(b'\t'),
        _ => Err("expected a single character such as ; or the word tab".to_owned()),
    }
}

/// What an import does with the leased keys of another store.
pub(super) fn leased(text: &str) -> Result<Leased, String> {
    match text {
        "skip" => Ok(Leased::Skip),
        "keep" => Ok(Leased::Keep),
        ttl => lifetime(ttl)
            .map(Leased::Expire)
            .map_err(|_| "expected skip, keep, or a TTL of at least 1ms, such as 60s".to_owned()),
    }
}

/// The one setting that can be changed while a cluster runs.
pub(super) fn replicas(text: &str) -> Result<u16, String> {
    let value = text.split_once('=').filter(|(name, _)| name.trim() == "replicas");
    let copies = value.and_then(|(_, value)| value.trim().parse().ok()).filter(|&it| it > 0);
    copies.ok_or_else(|| "expected replicas=N with N at least 1, such as replicas=3".to_owned())
}

/// An encoding by any of the names that browsers know.
pub(super) fn encoding(text: &str) -> Result<&'static Encoding, String> {
    Encoding::for_label(text.as_bytes()).ok_or_else(|| {
        "unknown encoding; expected a WHATWG label such as utf-8, utf-16le, windows-1252, \
         iso-8859-2, shift_jis or gbk"
            .to_owned()
    })
}

/// A duration. The unit `M` means months, with a warning, because people also write it for minutes.
pub(super) fn duration(text: &str) -> Result<Duration, String> {
    let duration = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if means_months(text) {
        say(format_args!(
            "tandem: warning: M in {text} means months; write m for minutes, or months to avoid \
             this warning"
        ));
    }
    Ok(duration)
}

/// Whether a valid duration has the unit `M`. No other unit has a capital letter.
pub(super) fn means_months(duration: &str) -> bool {
    duration.contains('M')
}

/// The time between two looks at the status: each asks the metaserver.
pub(super) fn watch_interval(text: &str) -> Result<Duration, String> {
    let every = duration(text)?;
    if every < WATCH_MIN {
        return Err(format!(
            "the interval must be at least {}",
            humantime::format_duration(WATCH_MIN)
        ));
    }
    Ok(every)
}

/// How long a lock is held without a word from its holder.
pub(super) fn term(text: &str) -> Result<Duration, String> {
    let term = duration(text)?;
    if term < Duration::from_secs(1) {
        return Err("the TTL must be at least 1s".to_owned());
    }
    Ok(term)
}

/// How long a value is to be there.
pub(super) fn lifetime(text: &str) -> Result<Duration, String> {
    let lifetime = duration(text)?;
    if lifetime < Duration::from_millis(1) {
        return Err("the TTL must be at least 1ms".to_owned());
    }
    Ok(lifetime)
}

/// A revision as it is printed: loss epoch and op.
pub(super) fn revision(text: &str) -> Result<Revision, String> {
    let parts = text.split_once('.').and_then(|(loss, op)| {
        Some(Revision { loss_epoch: LossEpoch(loss.parse().ok()?), op: Op(op.parse().ok()?) })
    });
    parts.ok_or_else(|| "expected a revision such as 0.17".to_owned())
}

/// A server as it is printed, with its letter or without.
pub(super) fn server(text: &str) -> Result<ServerId, String> {
    let number = text.strip_prefix('s').unwrap_or(text).parse().map(ServerId);
    number.map_err(|_| "expected a server ID such as 1".to_owned())
}

/// A member as it is printed: server and incarnation.
pub(super) fn member(text: &str) -> Result<Member, String> {
    let text = text.strip_prefix('s').unwrap_or(text);
    let parts = text.split_once('.').and_then(|(server, incarnation)| {
        let incarnation = Incarnation(incarnation.parse().ok()?);
        Some(Member { server: ServerId(server.parse().ok()?), incarnation })
    });
    parts.ok_or_else(|| "expected a server ID and an incarnation number, such as s2.7".to_owned())
}
