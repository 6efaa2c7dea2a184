//! Rewrites the commands of a replication stream whose effect would differ for a client.
//!
//! A server replicates only the commands that have changed its data, so their conditions have held.

use bytes::Bytes;
use tandem_rdb::payload::with_delayed_fields;

use crate::commands::{choice, is_keyword};
use crate::resp::number::integer;
use crate::resp::parser::Args;

/// Returns none for a command that changes no data. Redis 6.2 replicates relative TTLs, which count
/// from `received_ms`, as on its own replicas. Expiry times of keys are converted to this
/// machine's clock, and those of fields to the cluster's, by `field_delay_ms`.
pub fn rewrite(
    args: Args,
    received_ms: i64,
    source_ahead_ms: i64,
    field_delay_ms: i64,
) -> Option<Args> {
    let mut name = [0; 10];
    let Some(name) = name.get_mut(..args[0].len()) else { return Some(args) };
    name.copy_from_slice(&args[0]);
    name.make_ascii_lowercase();
    let deadline = |ttl: &Bytes, unit: i64| {
        let at = integer(ttl)?.checked_mul(unit)?.checked_add(received_ms)?;
        Some(Bytes::from(at.to_string()))
    };
    let local = |time: &Bytes, unit: i64| {
        let at = integer(time)?.checked_mul(unit)?.saturating_sub(source_ahead_ms);
        // `SET` refuses the time 0, and for `RESTORE` it means that the key does not expire.
        Some(Bytes::from(at.max(1).to_string()))
    };
    let unit = if name.starts_with(b"p") { 1 } else { 1_000 };
    let rewritten = match (&*name, &args[1..]) {
        // `PFCOUNT` changes only the cached count.
        (b"pfcount", _) => return None,
        (b"ping" | b"publish" | b"replconf" | b"script" | b"spublish", _) => return None,
        (b"set", [_, _, _, ..]) => set(&args, deadline, local),
        (b"setex" | b"psetex", [key, ttl, value]) => deadline(ttl, unit)
            .map(|at| vec![word("SET"), key.clone(), value.clone(), word("PXAT"), at]),
        (b"expire" | b"pexpire", [key, ttl, ..]) => {
            deadline(ttl, unit).map(|at| vec![word("PEXPIREAT"), key.clone(), at])
        }
        // `GT` and `LT` would compare with an expiry time that includes the latency of its write.
        (b"expireat" | b"pexpireat", [key, time, ..]) => {
            local(time, unit).map(|at| vec![word("PEXPIREAT"), key.clone(), at])
        }
        (b"restore", [key, ttl, payload, options @ ..]) => {
            let at = if ttl == "0" {
                Some(ttl.clone())
            } else if options.iter().any(|arg| is_keyword(arg, "absttl")) {
                local(ttl, 1)
            } else {
                deadline(ttl, 1)
            };
            at.map(|at| {
                vec![
                    word("RESTORE"),
                    key.clone(),
                    at,
                    with_delayed_fields(payload, field_delay_ms).unwrap_or_else(|| payload.clone()),
                    word("REPLACE"),
                    word("ABSTTL"),
                ]
            })
        }
        (b"hsetex", [_, _, ..]) => {
            let is_condition =
                |arg: &Bytes| ["fnx", "fxx", "nx", "xx"].iter().any(|it| is_keyword(arg, it));
            let fields = args[2..].iter().position(|arg| is_keyword(arg, "fields"));
            fields.map(|index| {
                let (options, pairs) = args[2..].split_at(index);
                let options = options.iter().filter(|arg| !is_condition(arg));
                args[..2].iter().chain(options).chain(pairs).cloned().collect()
            })
        }
        (b"xadd" | b"xtrim", [_, _, ..]) => Some(exact_trim(&args)),
        _ => None,
    };
    let args = rewritten.map_or(args, Args::from);
    Some(delay_field_deadline(name, &args, field_delay_ms).map_or(args, Args::from))
}

/// Returns none unless the command has an expiry time of fields, which must change.
fn delay_field_deadline(name: &[u8], args: &[Bytes], delay_ms: i64) -> Option<Vec<Bytes>> {
    let (index, unit) = match name {
        _ if delay_ms == 0 => return None,
        b"hpexpireat" => (2, 1),
        b"hexpireat" => (2, 1_000),
        b"hsetex" | b"hgetex" => {
            let options = args.iter().enumerate().skip(2);
            let mut options = options.take_while(|(_, arg)| !is_keyword(arg, "fields"));
            options.find_map(|(index, arg)| {
                Some((index + 1, choice(arg, &[("pxat", 1), ("exat", 1_000)])?))
            })?
        }
        _ => return None,
    };
    let at = integer(args.get(index)?)?.checked_mul(unit)?.saturating_add(delay_ms).max(1);
    let mut delayed = args.to_vec();
    delayed[index] = at.to_string().into();
    if index == 2 {
        delayed[0] = word("HPEXPIREAT");
    } else {
        delayed[index - 1] = word("PXAT");
    }
    Some(delayed)
}

fn word(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

/// Keeps only the option that concerns the TTL. Returns none for an unknown option.
fn set(
    args: &[Bytes],
    deadline: impl Fn(&Bytes, i64) -> Option<Bytes>,
    local: impl Fn(&Bytes, i64) -> Option<Bytes>,
) -> Option<Vec<Bytes>> {
    let (mut rewritten, mut options) = (args[..3].to_vec(), args[3..].iter());
    while let Some(option) = options.next() {
        match &option.to_ascii_lowercase()[..] {
            b"nx" | b"xx" | b"get" => {}
            b"ifeq" | b"ifne" | b"ifdeq" | b"ifdne" => drop(options.next()?),
            b"keepttl" => rewritten.push(option.clone()),
            b"exat" => rewritten.extend([word("PXAT"), local(options.next()?, 1_000)?]),
            b"pxat" => rewritten.extend([word("PXAT"), local(options.next()?, 1)?]),
            b"ex" => rewritten.extend([word("PXAT"), deadline(options.next()?, 1_000)?]),
            b"px" => rewritten.extend([word("PXAT"), deadline(options.next()?, 1)?]),
            _ => return None,
        }
    }
    Some(rewritten)
}

/// The source has replaced an approximate threshold by the exact one, but has kept its `LIMIT`,
/// which a client may not combine with it. `KEEPREF` is the default of Redis 8.2.
fn exact_trim(args: &[Bytes]) -> Vec<Bytes> {
    let (mut rewritten, mut rest) = (args[..2].to_vec(), &args[2..]);
    loop {
        let is = |name| rest.first().is_some_and(|option| is_keyword(option, name));
        let has_sign = rest.get(1).is_some_and(|sign| sign == "=" || sign == "~");
        let (words, is_kept) = match () {
            () if is("limit") => (2, false),
            () if is("keepref") => (1, false),
            () if is("nomkstream") => (1, true),
            () if is("maxlen") || is("minid") => (2 + usize::from(has_sign), true),
            () => break,
        };
        let Some((option, after)) = rest.split_at_checked(words) else { break };
        rewritten.extend(option.iter().filter(|_| is_kept).cloned());
        rest = after;
    }
    rewritten.extend_from_slice(rest);
    rewritten
}

#[cfg(test)]
mod tests {
    //! Goal: each form that a server replicates becomes a command with the same effect.
    //! Method: a table of commands, received at time 5,000 from a source that is 3 ms ahead.
    //! The cluster is 20 ms ahead of the source.

    use super::*;

    #[test]
    fn replicated_forms_become_client_commands() {
        for (replicated, expected) in [
            ("PING", ""),
            ("publish channel message", ""),
            ("SET k NX", "SET k NX"),
            ("SET k v IFEQ ex GET PXAT 7", "SET k v PXAT 4"),
            ("SET k v EXAT 7", "SET k v PXAT 6997"),
            ("SET k v NX px 7", "SET k v PXAT 5007"),
            ("SET k v NEW", "SET k v NEW"),
            ("SETEX k 2 v", "SET k v PXAT 7000"),
            ("pexpire k 2", "PEXPIREAT k 5002"),
            ("PEXPIREAT k 9 GT", "PEXPIREAT k 6"),
            ("EXPIREAT k 9", "PEXPIREAT k 8997"),
            ("RESTORE k 3 data ABSTTL", "RESTORE k 1 data REPLACE ABSTTL"),
            ("RESTORE k 2 data", "RESTORE k 5002 data REPLACE ABSTTL"),
            ("RESTORE k 0 data", "RESTORE k 0 data REPLACE ABSTTL"),
            ("HSETEX k FXX KEEPTTL FIELDS 1 nx 1.5", "HSETEX k KEEPTTL FIELDS 1 nx 1.5"),
            ("HSETEX k PXAT 9 FIELDS 1 f v", "HSETEX k PXAT 29 FIELDS 1 f v"),
            ("HSETEX k FIELDS 1 pxat 9", "HSETEX k FIELDS 1 pxat 9"),
            ("HGETEX pxat EXAT 9 FIELDS 1 f", "HGETEX pxat PXAT 9020 FIELDS 1 f"),
            ("HPEXPIREAT k 9 FIELDS 1 f", "HPEXPIREAT k 29 FIELDS 1 f"),
            ("HEXPIREAT k 9 GT FIELDS 1 f", "HPEXPIREAT k 9020 GT FIELDS 1 f"),
            ("XADD k MAXLEN = 5 LIMIT 9 1-0 limit 2", "XADD k MAXLEN = 5 1-0 limit 2"),
            ("XTRIM k KEEPREF MINID 3", "XTRIM k MINID 3"),
            ("XTRIM k MAXLEN", "XTRIM k MAXLEN"),
        ] {
            let args = rewrite(replicated.split(' ').map(word).collect(), 5_000, 3, 20);
            let words = args.iter().flat_map(|args| args.iter());
            let words = Vec::from_iter(words.map(|word| String::from_utf8_lossy(word)));
            assert_eq!(words.join(" "), expected);
        }
    }
}
