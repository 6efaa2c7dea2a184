//! The filters of `CLIENT LIST` and `CLIENT KILL`. A connection must match all of them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::commands::errors::not_an_integer;
use crate::commands::{is_keyword, quoted, syntax_error};
use crate::resp::number::integer;
use crate::resp::reply::RespReply;
use crate::state::clients::ClientRecord;

/// The flags that Valkey knows. Most never apply to a connection of the sidecar.
const FLAGS: &[u8] = b"OSMPxbtRBdcuAUreTIiEN";

enum ClientCondition {
    Ids(BTreeSet<u64>),
    /// `normal`, `pubsub`, or a type of which there are no connections.
    Kind(&'static str),
    Peer(Bytes),
    Local(Bytes),
    Host(Bytes),
    /// A user sees only its own connections.
    OwnUser,
    AgeAtLeast(u64),
    IdleAtLeast(u64),
    Name(Bytes),
    Library(Bytes),
    LibraryVersion(Bytes),
    Database(i64),
    Flags(BTreeSet<u8>),
    /// No connection has a capability.
    Capability,
}

#[derive(Default)]
pub struct ClientFilter {
    /// By keyword, so that a repeated filter replaces the earlier one. `NOT-` negates a filter.
    conditions: BTreeMap<Vec<u8>, ClientCondition>,
    /// The argument of `SKIPME`.
    pub skips_caller: Option<bool>,
}

impl ClientFilter {
    pub fn parse(mut args: &[Bytes], user: &str) -> Result<ClientFilter, RespReply> {
        let mut filter = ClientFilter::default();
        while let Some(keyword) = args.split_off_first() {
            let keyword = keyword.to_ascii_lowercase();
            let value = args.first().ok_or_else(syntax_error)?;
            if keyword == b"skipme" {
                let skips = ["no", "yes"].iter().position(|it| is_keyword(value, it));
                filter.skips_caller = Some(skips.ok_or_else(syntax_error)? == 1);
                args = &args[1..];
            } else if keyword == b"id" || keyword == b"not-id" {
                let ids: Vec<i64> = args.iter().map_while(|it| integer(it)).collect();
                if ids.is_empty() || ids.iter().any(|it| *it < 1) {
                    return Err(RespReply::error("ERR client-id should be greater than 0"));
                }
                args = &args[ids.len()..];
                let ids = ids.into_iter().map(|it| it as u64).collect();
                filter.conditions.insert(keyword, ClientCondition::Ids(ids));
            } else {
                let condition = ClientCondition::parse(&keyword, value.clone(), user)?;
                filter.conditions.insert(keyword, condition);
                args = &args[1..];
            }
        }
        Ok(filter)
    }

    pub fn matches(&self, client: &ClientRecord, is_blocked: bool) -> bool {
        let mut conditions = self.conditions.iter();
        conditions.all(|(keyword, it)| it.holds(client, is_blocked) != keyword.starts_with(b"not-"))
    }
}

impl ClientCondition {
    fn parse(keyword: &[u8], value: Bytes, user: &str) -> Result<ClientCondition, RespReply> {
        let seconds = |name: &str| match integer(&value) {
            Some(seconds @ 1..) => Ok(seconds as u64),
            Some(_) => Err(RespReply::error(format!("ERR {name} should be greater than 0"))),
            None => Err(RespReply::error(format!("ERR {name} is not an integer or out of range"))),
        };
        let invalid = |cause: &str| RespReply::error(format!("ERR {cause} '{}'", quoted(&value)));
        Ok(match keyword.strip_prefix(b"not-").unwrap_or(keyword) {
            b"type" => {
                let kinds = ["normal", "pubsub", "master", "primary", "replica", "slave"];
                let kind = kinds.into_iter().find(|it| is_keyword(&value, it));
                ClientCondition::Kind(kind.ok_or_else(|| invalid("Unknown client type"))?)
            }
            b"addr" => ClientCondition::Peer(value),
            b"laddr" => ClientCondition::Local(value),
            b"ip" => ClientCondition::Host(value),
            b"user" if value == user => ClientCondition::OwnUser,
            b"user" => return Err(invalid("No such user")),
            b"maxage" => ClientCondition::AgeAtLeast(seconds("maxage")?),
            b"idle" => ClientCondition::IdleAtLeast(seconds("idle")?),
            b"name" => ClientCondition::Name(value),
            b"lib-name" => ClientCondition::Library(value),
            b"lib-ver" => ClientCondition::LibraryVersion(value),
            b"db" => ClientCondition::Database(integer(&value).ok_or_else(not_an_integer)?),
            b"flags" if value.iter().all(|it| FLAGS.contains(it)) => {
                ClientCondition::Flags(value.iter().copied().collect())
            }
            b"flags" => return Err(invalid("Unknown flags found in the provided filter:")),
            b"capa" => ClientCondition::Capability,
            _ => return Err(syntax_error()),
        })
    }

    fn holds(&self, client: &ClientRecord, is_blocked: bool) -> bool {
        let (labels, activity) = (client.labels.borrow(), client.activity.get());
        match self {
            ClientCondition::Ids(ids) => ids.contains(&client.id),
            ClientCondition::Kind(kind) => {
                *kind == if activity.is_subscriber() { "pubsub" } else { "normal" }
            }
            ClientCondition::Peer(address) => *address == client.addresses.peer,
            ClientCondition::Local(address) => *address == client.addresses.local,
            ClientCondition::Host(host) => {
                let own = client.addresses.peer.rsplit_once(':');
                own.is_some_and(|(own, _)| host == own.trim_matches(['[', ']']))
            }
            ClientCondition::OwnUser => true,
            ClientCondition::AgeAtLeast(seconds) => client.age_seconds() >= *seconds,
            ClientCondition::IdleAtLeast(seconds) => client.idle_seconds() >= *seconds,
            ClientCondition::Name(name) => *name == labels.name,
            ClientCondition::Library(name) => *name == labels.library,
            ClientCondition::LibraryVersion(version) => *version == labels.library_version,
            ClientCondition::Database(number) => *number == i64::from(activity.database),
            ClientCondition::Flags(wanted) => {
                let flags = client.flags(is_blocked);
                wanted.iter().all(|it| flags.as_bytes().contains(it))
            }
            ClientCondition::Capability => false,
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: filters select the connections that they select in Valkey.
    //! Method: three registered connections, and inline filters.

    use super::*;
    use crate::resp::parser::split_inline;
    use crate::state::clients::{ClientActivity, ClientRegistry, ClientSocketAddresses};

    #[test]
    fn a_connection_must_match_every_filter() {
        let registry = ClientRegistry::default();
        let peers = [(1, "10.0.0.1:1"), (2, "10.0.0.1:2"), (3, "[::1]:3")];
        let [_, worker, subscriber] = peers.map(|(id, peer)| {
            let addresses = ClientSocketAddresses { peer: peer.into(), ..Default::default() };
            registry.register(id, addresses, Default::default())
        });
        worker.labels.borrow_mut().name = "worker".into();
        subscriber.activity.set(ClientActivity { database: 1, patterns: 1, ..Default::default() });
        let select = |line: &str| {
            let filter =
                ClientFilter::parse(&split_inline(line.as_bytes()).expect("no quotes"), "default");
            let all = registry.all().into_iter();
            filter.map(|filter| {
                all.filter(|it| filter.matches(it, it.id == 2)).map(|it| it.id).collect()
            })
        };
        for (line, ids) in [
            ("ID 1 3 9 USER default", vec![1, 3]),
            ("TYPE normal NOT-NAME worker", vec![1]),
            ("type PUBSUB db 1 ip ::1", vec![3]),
            ("ADDR 10.0.0.1:2", vec![2]),
            ("FLAGS b", vec![2]),
            ("NOT-ID 1 NOT-FLAGS P", vec![2]),
            ("TYPE replica", vec![]),
            ("MAXAGE 100000", vec![]),
        ] {
            assert_eq!(select(line), Ok(ids), "{line}");
        }
        for line in ["ID", "ID 0", "ID x", "TYPE x", "USER x", "MAXAGE 0", "SKIPME x", "X y"] {
            assert!(select(line).is_err(), "{line}");
        }
    }
}
