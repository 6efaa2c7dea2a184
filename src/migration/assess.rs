//! Finds out from a server's statistics and settings what a migration would break.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use tandem_backup::remote::RedisServer;
use tandem_backup::remote::info::InfoReport;
use tandem_backup::text::counted;
use tandem_protocol::text;
use tandem_redis::missing_feature;

use crate::source::{Source, setting};

/// The commands of operators, replicas and Sentinels, which say nothing about an application.
const OPERATOR_COMMANDS: &str = "acl asking commandlog debug failover host: lolwut migrate module \
    pfdebug pfselftest post replicaof restore-asking shutdown slaveof";

/// `tandem cutover` and the tools of operators use these too, so they are only notes.
const AMBIGUOUS_COMMANDS: [&str; 3] = ["client|import-source", "client|pause", "client|unpause"];

/// A smaller backlog lasts less than a minute at 20,000 small writes per second.
const BACKLOG_BYTES_MIN: u64 = 64 << 20;

#[derive(Debug, Default)]
pub struct Assessment {
    /// What an application would notice.
    pub problems: Vec<String>,
    /// What the operator should prepare.
    pub notes: Vec<String>,
    /// Since the server has started.
    pub evicted_keys: u64,
}

/// A server that hides its statistics gets a note.
pub fn run(server: &RedisServer, timeout: Duration) -> Assessment {
    let mut assessment = Assessment::default();
    if let Err(error) = assessment.examine(Source::new(server, timeout)) {
        assessment.notes.push(format!("the commands in use were not checked: {error}"));
    }
    assessment
}

impl Assessment {
    fn examine(&mut self, mut source: Source) -> io::Result<()> {
        let (mut calls, mut evicted) = (BTreeMap::<String, u64>::new(), 0);
        for mut shard in source.clients()? {
            for (name, count) in calls_of(&InfoReport::read(&mut shard.connection, "commandstats")?)
            {
                let total = calls.entry(name.to_owned()).or_default();
                *total = total.saturating_add(count);
            }
            let report = InfoReport::read(&mut shard.connection, "default")?;
            evicted = report.number("evicted_keys").unwrap_or(0).saturating_add(evicted);
            if let Some(bytes) =
                report.number("repl_backlog_size").filter(|it| *it < BACKLOG_BYTES_MIN)
            {
                self.note(format!(
                    "repl-backlog-size is {bytes} bytes: an importer that is interrupted for \
                     longer than the backlog lasts needs a new snapshot"
                ));
            }
            if setting(&mut shard.connection, "min-replicas-to-write")?.is_none() {
                self.note("the server refuses CONFIG, which `tandem cutover` needs".to_owned());
            }
            if shard.primary.slots.is_some() {
                self.note(
                    "Tandem has no cluster mode: the applications need a standalone client"
                        .to_owned(),
                );
            }
        }
        for (name, count) in calls {
            let command = name.split('|').next().unwrap_or(&name);
            let shown = text::escaped(name.replace('|', " ").to_uppercase().as_bytes()).to_string();
            let used = format!("{shown} has had {}", counted(count, "call"));
            if matches!(command, "flushall" | "flushdb") {
                self.note(format!("{used}: the shared keyspace needs --resp-flush for it"));
            } else if name == "config|set" {
                self.note(format!(
                    "{used}: the sidecar refuses the parameters that it cannot honour, such as \
                     maxmemory and requirepass"
                ));
            } else if let Some(feature) = missing_feature(&name)
                && !OPERATOR_COMMANDS.split(' ').any(|known| known == command)
            {
                let is_ambiguous = AMBIGUOUS_COMMANDS.contains(&name.as_str());
                let lines = if is_ambiguous { &mut self.notes } else { &mut self.problems };
                lines.push(format!("{used}, and Tandem does not have {feature}"));
            }
        }
        self.evicted_keys = evicted;
        Ok(())
    }

    fn note(&mut self, note: String) {
        if !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }
}

/// The commands that have run, from lines such as `cmdstat_get:calls=2,usec=15`.
fn calls_of(report: &InfoReport) -> impl Iterator<Item = (&str, u64)> {
    report.fields().filter_map(|(name, fields)| {
        let calls = fields.split(',').find_map(|field| field.strip_prefix("calls="))?;
        Some((name.strip_prefix("cmdstat_")?, calls.parse().ok().filter(|calls| *calls > 0)?))
    })
}
