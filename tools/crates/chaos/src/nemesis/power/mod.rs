//! Power cuts: all processes are killed at once, unsynced data is lost, and all processes restart.
//!
//! ```text
//!   start -> crash point -> kill -9 of one or all -> start -> crash point -> power cut -> ...
//! ```
//!
//! Most power cuts follow kills. A killed process leaves its writes in the page cache, where the
//! next process reads them even if they are not durable. A power cut then discards them (`disks`).
//! Without disk images, a power cut only kills all processes.
//!
//! Crash points are drawn from the seed. Servers use the durable engine, and all rounds of a run
//! use the same state directories.

mod crash_point;
mod logs;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tandem_local::{Role, bar, wait};
use tandem_os::clock;
use tandem_protocol::types::ServerId;
use tandem_sim::rng::Rng;

use super::Nemesis;
use super::budget::is_healthy;
use super::disk_damage::{self, DamageOccasion, DiskDamager};
use super::kind::FaultKind;
use crate::disks::{Disks, SyncMode};
use crate::load::Load;
use crate::log_errors::{self, DAMAGED_MARKER, REPAIRED_MARKER};
use crate::nodes::Node;
use crate::summary::seconds;
use crate::timeline::FaultRecord;
use logs::LogFileRange;

pub use crash_point::CrashPoint;

/// A checkpoint interval so small that most rounds contain several checkpoints.
pub const CHECKPOINT_LOG: &str = "checkpoint_log = \"32KiB\"";

/// How long a round may wait for its crash point.
const CRASH_POINT_TIMEOUT: Duration = Duration::from_secs(60);

/// The most acknowledged writes between the recovery of the last key set and the power cut.
const WRITES_MAX: u64 = 400;

/// The longest delay of syncs until the next cut, in milliseconds.
const SYNC_DELAYS_MS: [u32; 3] = [0, 5, 30];

/// The results of a run of power cuts.
#[derive(Clone, Debug, Default)]
pub struct PowerCutStats {
    /// The number of power cuts at each crash point.
    pub crash_points: BTreeMap<CrashPoint, u64>,
    /// Kills before the cuts.
    pub kills: u64,
    /// Completed checkpoints of all servers that were observed.
    pub checkpoints: u64,
}

/// The damage that every power cut causes in addition to losing unsynced data.
#[derive(Clone, Copy, Debug, Default)]
pub struct ExtraDamage {
    /// The newest synced data: the run must fail.
    pub erase_newest: bool,
    /// All data, because no sync has an effect: the run must fail.
    pub never_sync: bool,
    /// The metaserver's state, which is rebuilt from the servers' disks.
    pub lose_state: bool,
}

/// Cuts the power repeatedly.
pub struct PowerCutter<'a> {
    /// Its damager, if any, damages some files of one host after a third of the cuts.
    pub nemesis: &'a Nemesis,
    pub load: &'a Load,
    pub disks: Option<&'a Disks>,
    pub damage: ExtraDamage,
}

/// The state before the latest start of a process.
struct RestartBaseline {
    /// Acknowledged writes by key set.
    writes: Vec<u64>,
    /// The newest file is 0 for a server that kept running, so that its log counts as opened.
    logs: Vec<LogFileRange>,
}

impl PowerCutter<'_> {
    /// Cuts the power `rounds` times, and waits until every key set is served again.
    ///
    /// # Errors
    /// The cluster does not recover, or a process exited unexpectedly.
    pub fn run(&self, rounds: u16, seed: u64) -> Result<PowerCutStats> {
        let bar = bar("power", u64::from(rounds))?;
        let mut rng = Rng::new(seed);
        let mut cuts = PowerCutStats::default();
        let mut baseline = self.baseline(&self.all_roles());
        for round in 1..=rounds {
            let (crash_point, next) = self
                .round(round, baseline, &mut rng, &mut cuts)
                .with_context(|| format!("after power cut {}", round - 1))?;
            baseline = next;
            bar.inc(1);
            let at = seconds(clock::now().since(self.nemesis.origin));
            bar.suspend(|| println!("  {at:7.1} s  power {round}, {}", crash_point.name()));
        }
        self.wait_for(CrashPoint::Serving, 0, &baseline, &mut cuts)
            .context("after the last power cut")?;
        bar.finish_and_clear();
        Ok(cuts)
    }

    /// Up to two kills, and a power cut.
    fn round(
        &self,
        round: u16,
        mut baseline: RestartBaseline,
        rng: &mut Rng,
        cuts: &mut PowerCutStats,
    ) -> Result<(CrashPoint, RestartBaseline)> {
        let mut crash_point = CrashPoint::draw(rng);
        for _ in 0..rng.weighted(&[2, 3, 1]) {
            self.wait_for(crash_point, rng.below(WRITES_MAX), &baseline, cuts)?;
            let victims = self.victims(rng);
            baseline = self.kill(&victims, crash_point)?;
            cuts.kills += 1;
            let early = rng.below(2) == 0;
            crash_point = if early { CrashPoint::draw_early(rng) } else { CrashPoint::draw(rng) };
        }
        let damage_seed =
            (self.nemesis.damager.is_some() && rng.below(3) == 0).then(|| rng.next_u64());
        if damage_seed.is_some() {
            // At the other crash points, one server may have the only copy of a write.
            crash_point = CrashPoint::Healthy;
        }
        self.wait_for(crash_point, rng.below(WRITES_MAX), &baseline, cuts)?;
        *cuts.crash_points.entry(crash_point).or_default() += 1;
        let late_ms = SYNC_DELAYS_MS[rng.below(SYNC_DELAYS_MS.len() as u64) as usize];
        baseline = self.cut(round, crash_point, late_ms, damage_seed)?;
        if let Some(seed) = damage_seed {
            disk_damage::await_repair(&self.nemesis.cluster, &self.nemesis.observer)?;
            self.mark_log(self.damaged_server(seed), REPAIRED_MARKER)?;
        }
        Ok((crash_point, baseline))
    }

    /// All processes, or one.
    fn victims(&self, rng: &mut Rng) -> BTreeSet<Role> {
        let all_roles = self.all_roles();
        if rng.below(2) == 0 {
            return all_roles;
        }
        let one = rng.below(all_roles.len() as u64) as usize;
        all_roles.into_iter().skip(one).take(1).collect()
    }

    fn all_roles(&self) -> BTreeSet<Role> {
        self.nemesis.cluster.roles().collect()
    }

    /// Kills `victims` at once, and starts them again; their disks keep their power.
    fn kill(&self, victims: &BTreeSet<Role>, crash_point: CrashPoint) -> Result<RestartBaseline> {
        let record = self.begin(FaultKind::Kill, crash_point.name().to_owned(), victims);
        self.nemesis.cluster.kill_all(victims)?;
        let baseline = self.baseline(victims);
        self.nemesis.timeline.end(record, clock::now());
        victims.iter().try_for_each(|&role| self.nemesis.cluster.start(role))?;
        Ok(baseline)
    }

    /// Kills all processes, cuts the power of all disks, and starts all processes again.
    fn cut(
        &self,
        round: u16,
        crash_point: CrashPoint,
        late_ms: u32,
        damage_seed: Option<u64>,
    ) -> Result<RestartBaseline> {
        let all_roles = self.all_roles();
        let record =
            self.begin(FaultKind::Power, format!("{round}, {}", crash_point.name()), &all_roles);
        self.nemesis.cluster.kill_all(&all_roles)?;
        if let Some(disks) = self.disks {
            disks.cut_power()?;
            let sync_mode =
                if self.damage.never_sync { SyncMode::Never } else { SyncMode::Late(late_ms) };
            sync_mode.set_for(&self.nemesis.cluster);
        }
        if self.damage.erase_newest {
            for (_, directory) in logs::directories(&self.nemesis.cluster.config) {
                logs::erase_newest(&directory)?;
            }
        }
        if let Some((damager, seed)) = self.nemesis.damager.as_ref().zip(damage_seed) {
            self.damage_one_host(damager, seed)?;
        }
        let baseline = self.baseline(&all_roles);
        self.nemesis.timeline.end(record, clock::now());
        if self.damage.lose_state {
            self.nemesis.cluster.lose_state()?;
        }
        self.nemesis.cluster.start_all()?;
        Ok(baseline)
    }

    fn damaged_server(&self, seed: u64) -> ServerId {
        let servers = self.nemesis.cluster.config.servers();
        servers[(seed % servers.len() as u64) as usize].id
    }

    fn mark_log(&self, server: ServerId, marker: &str) -> Result<()> {
        log_errors::mark(&self.nemesis.cluster.root().join("logs"), server, marker)
    }

    /// Damages a server, and the metaserver on its host if there is one.
    fn damage_one_host(&self, damager: &DiskDamager, seed: u64) -> Result<()> {
        let server = self.damaged_server(seed);
        self.mark_log(server, DAMAGED_MARKER)?;
        let host = Node::server(server);
        for role in self.nemesis.cluster.roles_on(host) {
            let is_server = matches!(role, Role::Server(_));
            let kind = if is_server { FaultKind::Disk } else { FaultKind::MetaDisk };
            let damage =
                damager.damage(role, DamageOccasion::PowerCut, &self.nemesis.observer, seed)?;
            let label = format!("{host}, {damage}");
            println!("             {kind} {label}");
            let record = self.begin(kind, label, &BTreeSet::from([role]));
            self.nemesis.timeline.end(record, clock::now());
        }
        Ok(())
    }

    fn begin(&self, kind: FaultKind, label: String, victims: &BTreeSet<Role>) -> usize {
        let nodes = victims.iter().map(|role| match role {
            Role::Server(id) => Node::server(*id),
            Role::Meta | Role::Standby(_) | Role::Client => Node::Meta,
        });
        self.nemesis.timeline.begin(FaultRecord::begin_now(kind, label, nodes.collect()))
    }

    /// Records the state before `started` are started.
    fn baseline(&self, started: &BTreeSet<Role>) -> RestartBaseline {
        let logs = logs::directories(&self.nemesis.cluster.config).map(|(server, directory)| {
            let files = logs::files(&directory);
            let kept_running = !started.contains(&Role::Server(ServerId(server)));
            LogFileRange { newest: if kept_running { 0 } else { files.newest }, ..files }
        });
        RestartBaseline { writes: self.load.acknowledged(), logs: logs.collect() }
    }

    /// Waits for `crash_point`. `Serving` also requires `more` acknowledged writes.
    fn wait_for(
        &self,
        crash_point: CrashPoint,
        more: u64,
        baseline: &RestartBaseline,
        cuts: &mut PowerCutStats,
    ) -> Result<()> {
        let mut known = baseline.logs.clone();
        let mut finished = 0;
        wait::until(crash_point.name(), CRASH_POINT_TIMEOUT, || {
            if self.has_failed() {
                return Ok(());
            }
            let directories = logs::directories(&self.nemesis.cluster.config);
            let logs: Vec<LogFileRange> =
                directories.map(|(_, directory)| logs::files(&directory)).collect();
            // A completed checkpoint removes the log up to the checkpoint before it.
            let ended = logs.iter().zip(&known).filter(|(now, known)| now.oldest > known.oldest);
            finished += ended.count() as u64;
            known.clone_from(&logs);
            let writes = self.load.acknowledged();
            let gains = writes.iter().zip(&baseline.writes).map(|(now, then)| now - then);
            let gains: Vec<u64> = gains.collect();
            let served = !gains.contains(&0);
            let reached = match crash_point {
                CrashPoint::Starting => {
                    logs.iter().zip(&baseline.logs).all(|(now, then)| now.newest > then.newest)
                }
                CrashPoint::FirstWrite => gains.iter().any(|&gain| gain > 0),
                CrashPoint::Serving => served && gains.iter().sum::<u64>() >= more,
                CrashPoint::Checkpointed => served && finished > 0,
                CrashPoint::Healthy => {
                    served
                        && is_healthy(&self.nemesis.observer.status()?).is_ok()
                        && (!self.nemesis.cluster.has_shared_hosts()
                            || self.nemesis.observer.check_voters().is_ok())
                }
            };
            let seen = || format!("{gains:?} writes per key set, {finished} checkpoints, {logs:?}");
            if reached { Ok(()) } else { Err(seen()) }
        })?;
        cuts.checkpoints += finished;
        if self.has_failed() { bail!("no more power cuts") } else { Ok(()) }
    }

    /// Whether the run has failed: a lost key set never recovers.
    fn has_failed(&self) -> bool {
        self.nemesis.failure_log.has_failures()
    }
}
