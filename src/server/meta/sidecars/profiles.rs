//! The console's view of slow commands, hot keys and large keys.
//!
//! The console has no login. A client gets a token over its own authenticated connection, and the
//! holder of that token sees what the client may read.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use aws_lc_rs::digest::{SHA256, digest};
use serde_json::{Value, json};
use tandem_metaserver::sidecars::{ReportedSidecar, SidecarCaller, SidecarTable};
use tandem_protocol::database::Database;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::{Grant, SidecarAnswer};
use tandem_protocol::settings::Namespaces;
use tandem_protocol::text;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::Key;

use crate::meta::random_bytes;

const TOKEN_LIFETIME: Span = Span::from_millis(8 * 3_600_000);

/// A further token replaces the oldest one of its holder, or else of all.
const TOKENS_PER_HOLDER_MAX: usize = 32;
const TOKENS_MAX: usize = 4_096;

const SHOWN_COMMANDS_MAX: usize = 50;
const SHOWN_KEYS_MAX: usize = 10;

#[derive(Default)]
pub struct ConsoleViewers {
    /// Oldest first. A hash is compared, so that the time of a lookup reveals no token.
    tokens: VecDeque<(Vec<u8>, SidecarCaller, Time)>,
}

impl ConsoleViewers {
    pub(super) fn issue(&mut self, now: Time, caller: SidecarCaller) -> Option<SidecarAnswer> {
        let token = format!("{:032x}", u128::from_le_bytes(random_bytes().ok()?));
        let own = || self.tokens.iter().enumerate().filter(|(_, it)| it.1.holder == caller.holder);
        let oldest_own = own().next().filter(|_| own().count() >= TOKENS_PER_HOLDER_MAX);
        let oldest = (self.tokens.len() >= TOKENS_MAX).then_some(0);
        if let Some(index) = oldest_own.map(|(index, _)| index).or(oldest) {
            self.tokens.remove(index);
        }
        self.tokens.push_back((hash_of(&token), caller, now + TOKEN_LIFETIME));
        Some(SidecarAnswer::ConsoleToken { token, lifetime: TOKEN_LIFETIME })
    }

    pub(super) fn holder_of(&self, now: Time, token: &str) -> Option<&SidecarCaller> {
        let hash = hash_of(token);
        let found = self.tokens.iter().find(|(known, _, end)| *known == hash && now < *end);
        found.map(|(_, caller, _)| caller)
    }
}

fn hash_of(token: &str) -> Vec<u8> {
    digest(&SHA256, token.as_bytes()).as_ref().to_vec()
}

fn may_read(grant: Option<&Grant>, key: &[u8]) -> bool {
    grant.is_none_or(|grant| grant.reads(key))
}

/// A command can name any key of its client, so it is shown only to that client and to those who
/// may read everything.
pub(super) fn json(
    viewer: &SidecarCaller,
    grant: Option<&Grant>,
    table: &SidecarTable,
    namespaces: &Namespaces,
) -> Value {
    // Only an administrator sees the keys and commands of namespaces.
    let name_of = |prefix| {
        namespaces.live.get(&prefix).filter(|_| viewer.client.is_none()).map(|it| it.name.as_str())
    };
    let mut commands = Vec::new();
    let (mut hottest, mut largest) = (BTreeMap::<&Key, u64>::new(), BTreeMap::<&Key, u64>::new());
    for (holder, ReportedSidecar { report, profile, namespace_profiles, .. }) in table.sidecars() {
        let of_namespaces =
            namespace_profiles.iter().filter_map(|it| Some((name_of(it.0)?, &it.1)));
        for (user, profile) in [(report.user.as_str(), profile)].into_iter().chain(of_namespaces) {
            if holder == viewer.holder || may_read(grant, b"") {
                commands.extend(profile.slow_commands.iter().map(|it| ((&report.host, user), it)));
            }
            for (key, rate) in &profile.hottest {
                let sum = hottest.entry(key).or_default();
                *sum = sum.saturating_add(*rate);
            }
            largest.extend(profile.largest.iter().map(|(key, bytes)| (key, *bytes)));
        }
    }
    commands.sort_by_key(|(_, command)| Reverse((command.unix_seconds, command.latency)));
    let commands = commands.iter().take(SHOWN_COMMANDS_MAX).map(|((host, user), command)| {
        json!({
            "time": command.unix_seconds,
            "microseconds": command.latency.0 / 1_000,
            "command": command.text,
            "host": host,
            "user": user,
        })
    });
    let top = |keys: BTreeMap<&Key, u64>| {
        let mut keys = Vec::from_iter(keys.into_iter().filter(|(key, _)| may_read(grant, key)));
        keys.sort_by_key(|(_, amount)| Reverse(*amount));
        Vec::from_iter(keys.into_iter().take(SHOWN_KEYS_MAX).map(|(key, amount)| {
            let (database, name) = Database::split(key);
            let name = text::escaped(name).to_string();
            let mut row = json!({ "database": database.index(), "key": name, "amount": amount });
            if let Keyspace::Namespace(prefix) = database.keyspace() {
                row["namespace"] = name_of(prefix).into();
            }
            row
        }))
    };
    json!({
        "viewer": viewer.holder,
        "slow_commands": Vec::from_iter(commands),
        "hottest": top(hottest),
        "largest": top(largest),
    })
}
