//! Settings as lines of text, one for each value, for `admin config` and the metaserver's log.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{ClusterSettings, EvictionPolicy};
use crate::database::Database;
use crate::message::OnPending;
use crate::types::Key;

/// The entries in which two settings differ.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct SettingsDiff {
    pub removed: Vec<String>,
    pub added: Vec<String>,
}

impl SettingsDiff {
    #[must_use]
    pub fn len(&self) -> usize {
        self.removed.len() + self.added.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The entries, each after `- ` or `+ `.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        let removed = self.removed.iter().map(|it| format!("- {it}"));
        removed.chain(self.added.iter().map(|it| format!("+ {it}")))
    }
}

impl ClusterSettings {
    /// Every value, as a line such as `access.app.write = "app/"`. No line occurs twice.
    #[must_use]
    pub fn entries(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (server, zone) in &self.servers {
            lines.push(format!("server.{}", server.0));
            lines.extend(zone.iter().map(|zone| format!("server.{}.zone = {zone:?}", server.0)));
        }
        lines.extend(self.identities.iter().map(|it| it.replacen('/', ".", 1)));
        self.push_access(&mut lines);
        for (prefix, rule) in &self.keys {
            let rule = match rule {
                None => "ack = \"every\"",
                Some(OnPending::Wait) => "ack = \"primary\"",
                Some(OnPending::Refuse) => "ack = \"primary\", on_pending = \"refuse\"",
            };
            lines.push(format!("keys.{} = {{ {rule} }}", quoted(prefix)));
        }
        self.push_caches(&mut lines);
        self.push_elastic(&mut lines);
        lines
    }

    /// The changes that turn these settings into `other`.
    #[must_use]
    pub fn difference(&self, other: &ClusterSettings) -> SettingsDiff {
        if self == other {
            return SettingsDiff::default();
        }
        let missing = |lines: &[String], from: &[String]| {
            let from: BTreeSet<&String> = from.iter().collect();
            lines.iter().filter(|it| !from.contains(it)).cloned().collect()
        };
        let (ours, theirs) = (self.entries(), other.entries());
        SettingsDiff { removed: missing(&ours, &theirs), added: missing(&theirs, &ours) }
    }

    fn push_access(&self, lines: &mut Vec<String>) {
        let Some(grants) = &self.access.grants else {
            return lines.push("access = off (every client can read and write every key)".into());
        };
        lines.push("access = on".to_owned());
        for (client, grant) in grants {
            lines.push(format!("access.{client}"));
            for (name, prefixes) in [("read", &grant.read), ("write", &grant.write)] {
                let line = |prefix: &Key| format!("access.{client}.{name} = {}", quoted(prefix));
                lines.extend(prefixes.iter().map(line));
            }
            let (requests, bytes) = (grant.requests.map(u64::from), grant.bytes.map(u64::from));
            for (name, limit) in
                [("requests", requests), ("bytes", bytes), ("stored", grant.stored)]
            {
                lines.extend(limit.map(|limit| format!("access.{client}.{name} = {limit}")));
            }
        }
    }

    fn push_caches(&self, lines: &mut Vec<String>) {
        for (prefix, rule) in &self.caches.0 {
            let (database, name) = Database::split(prefix);
            let cache = format!("cache.{database}.{}", quoted(name));
            lines.push(cache.clone());
            lines.extend(rule.bytes_max.map(|bytes| format!("{cache}.size = {bytes}")));
            if rule.policy != EvictionPolicy::default() {
                lines.push(format!("{cache}.policy = {:?}", rule.policy.name()));
            }
            let except = |key: &Key| format!("{cache}.except = {}", quoted(Database::split(key).1));
            lines.extend(rule.except.iter().map(except));
        }
    }

    fn push_elastic(&self, lines: &mut Vec<String>) {
        let elastic = self.elastic;
        let balance = if elastic.is_automatic { "auto" } else { "manual" };
        lines.push(format!("elastic.balance = {balance:?}"));
        if let Some(scaling) = elastic.scaling {
            lines.push(format!("elastic.high = {}", scaling.high));
            lines.push(format!("elastic.low = {}", scaling.low));
            lines.push(format!("elastic.min = {}", scaling.min));
            if scaling.max < u16::MAX {
                lines.push(format!("elastic.max = {}", scaling.max));
            }
        }
        lines.push(format!("elastic.hold = \"{:?}\"", Duration::from(elastic.hold)));
        lines.push(format!("elastic.dry_run = {}", elastic.is_dry));
    }
}

/// Prefixes come from TOML, so they are UTF-8. Control characters are escaped.
fn quoted(prefix: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(prefix))
}
