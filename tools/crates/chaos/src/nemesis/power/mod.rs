//! Power cuts: every process of the cluster ends at once, all unsynced data is lost, and all
//! processes start again.
//!
//! ```text
//!   start -> (moment) -> kill -9 of some or all -> start -> (moment) -> power cut -> start -> ...
//! ```
//!
//! Most cuts come after kills. A killed process leaves its writes in the page cache, where the next
//! process finds them, whether or not they are on a disk. A cut removes them (`disks`). Without
//! disks of their own, a cut only kills all processes.
//!
//! The moments are drawn from the seed. Servers are durable, and all rounds of a run use the same
//! state directories.

mod logs;
mod moment;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tandem_local::{Role, bar, wait};
use tandem_os::clock;
use tandem_protocol::time::Time;
use tandem_protocol::types::ServerId;
use tandem_sim::rng::Rng;

use super::budget::is_whole;
use super::kind::Kind;
use crate::cluster::Stage;
use crate::disks::{Disks, Syncs};
use crate::load::Load;
use crate::nodes::Node;
use crate::observer::Observer;
use crate::timeline::{Record, Timeline};
use crate::verdict::Verdict;
use logs::Files;

pub use moment::Moment;

/// Bytes of log between two checkpoints: so few that most rounds have some checkpoints.
pub const CHECKPOINT_LOG: &str = "checkpoint_log = \"32KiB\"";

/// How long a round may wait for its moment.
const MOMENT: Duration = Duration::from_secs(60);

/// The most acknowledged writes between the return of the last key set and the cut.
const WRITES_MAX: u64 = 400;

/// The longest delay of syncs until the next cut, in milliseconds.
const LATE_MS: [u32; 3] = [0, 5, 30];

/// The results of a run of power cuts.
#[derive(Clone, Debug, Default)]
pub struct Cuts {
    /// Cuts by the moment at which they struck.
    pub moments: BTreeMap<Moment, u64>,
    /// Kills before the cuts.
    pub kills: u64,
    /// Completed checkpoints of all servers that were observed.
    pub checkpoints: u64,
}

/// What every cut destroys in addition to unsynced data.
#[derive(Clone, Copy, Debug, Default)]
pub struct Harm {
    /// The newest synced data: the run must fail.
    pub forget_newest: bool,
    /// All data, because no sync has an effect: the run must fail.
    pub never_sync: bool,
    /// The metaserver's state, which is rebuilt from the servers' disks.
    pub lose_state: bool,
}

/// Cuts the power repeatedly.
pub struct Power<'a> {
    pub stage: Stage,
    pub observer: Observer,
    pub timeline: Timeline,
    pub verdict: Verdict,
    /// The start of the times in the output.
    pub origin: Time,
    pub stop: Arc<AtomicBool>,
    pub load: &'a Load,
    pub disks: Option<&'a Disks>,
    pub harm: Harm,
}

/// The state before the latest start of a process.
struct Since {
    /// Acknowledged writes by key set.
    writes: Vec<u64>,
    /// The newest file is 0 for a server that kept running, so that its log counts as opened.
    logs: Vec<Files>,
}

impl Power<'_> {
    /// Cuts the power `rounds` times, and waits until every key set is served again.
    ///
    /// # Errors
    /// The cluster does not recover, or a process ended by itself.
    pub fn run(&self, rounds: u16, seed: u64) -> Result<Cuts> {
        let bar = bar("power", u64::from(rounds))?;
        let mut rng = Rng::new(seed);
        let mut cuts = Cuts::default();
        let mut since = self.since(&self.everybody());
        for round in 1..=rounds {
            let (moment, next) = self
                .round(round, since, &mut rng, &mut cuts)
                .with_context(|| format!("after power cut {}", round - 1))?;
            since = next;
            bar.inc(1);
            let at = clock::now().since(self.origin).as_millis() as f64 / 1_000.0;
            bar.suspend(|| println!("  {at:7.1} s  power {round}, {}", moment.name()));
        }
        self.until(Moment::Serving, 0, &since, &mut cuts).context("after the last power cut")?;
        bar.finish_and_clear();
        Ok(cuts)
    }

    /// Up to two kills, and a power cut.
    fn round(
        &self,
        round: u16,
        mut since: Since,
        rng: &mut Rng,
        cuts: &mut Cuts,
    ) -> Result<(Moment, Since)> {
        let mut moment = Moment::draw(rng);
        for _ in 0..rng.weighted(&[2, 3, 1]) {
            self.until(moment, rng.below(WRITES_MAX), &since, cuts)?;
            let victims = self.victims(rng);
            since = self.kill(&victims, moment)?;
            cuts.kills += 1;
            let early = rng.below(2) == 0;
            moment = if early { Moment::draw_early(rng) } else { Moment::draw(rng) };
        }
        self.until(moment, rng.below(WRITES_MAX), &since, cuts)?;
        *cuts.moments.entry(moment).or_default() += 1;
        let late_ms = LATE_MS[rng.below(LATE_MS.len() as u64) as usize];
        since = self.cut(round, moment, late_ms)?;
        Ok((moment, since))
    }

    /// All processes, or one.
    fn victims(&self, rng: &mut Rng) -> BTreeSet<Role> {
        let everybody = self.everybody();
        if rng.below(2) == 0 {
            return everybody;
        }
        let one = rng.below(everybody.len() as u64) as usize;
        everybody.into_iter().skip(one).take(1).collect()
    }

    fn everybody(&self) -> BTreeSet<Role> {
        let servers = self.stage.config.servers().iter().map(|it| Role::Server(it.id));
        servers.chain([Role::Meta]).collect()
    }

    /// Kills `victims` at once, and starts them again; their disks keep their power.
    fn kill(&self, victims: &BTreeSet<Role>, moment: Moment) -> Result<Since> {
        let record = self.begin(Kind::Kill, moment.name().to_owned(), victims);
        self.stage.kill_all(victims)?;
        let since = self.since(victims);
        self.timeline.end(record, clock::now());
        victims.iter().try_for_each(|&role| self.stage.start(role))?;
        Ok(since)
    }

    /// Kills all processes, cuts the power of all disks, and starts all processes again.
    fn cut(&self, round: u16, moment: Moment, late_ms: u32) -> Result<Since> {
        let everybody = self.everybody();
        let record = self.begin(Kind::Power, format!("{round}, {}", moment.name()), &everybody);
        self.stage.kill_all(&everybody)?;
        if let Some(disks) = self.disks {
            disks.cut_power()?;
            let syncs = if self.harm.never_sync { Syncs::Never } else { Syncs::Late(late_ms) };
            self.stage.set_environment(disks.environment(syncs));
        }
        if self.harm.forget_newest {
            for (_, folder) in logs::folders(&self.stage.config) {
                logs::forget_newest(&folder)?;
            }
        }
        let since = self.since(&everybody);
        self.timeline.end(record, clock::now());
        if self.harm.lose_state {
            self.stage.lose_state()?;
        }
        self.stage.start_all()?;
        Ok(since)
    }

    fn begin(&self, kind: Kind, label: String, victims: &BTreeSet<Role>) -> usize {
        let nodes = victims.iter().map(|role| match role {
            Role::Server(id) => Node::server(*id),
            Role::Meta | Role::Standby(_) | Role::Client => Node::Meta,
        });
        self.timeline.begin(Record {
            kind,
            label,
            begin: clock::now(),
            end: None,
            edges: Vec::new(),
            nodes: nodes.collect(),
            storm: false,
        })
    }

    /// Records the state before `started` are started.
    fn since(&self, started: &BTreeSet<Role>) -> Since {
        let logs = logs::folders(&self.stage.config).map(|(server, folder)| {
            let files = logs::files(&folder);
            let goes_on = !started.contains(&Role::Server(ServerId(server)));
            Files { newest: if goes_on { 0 } else { files.newest }, ..files }
        });
        Since { writes: self.load.acknowledged(), logs: logs.collect() }
    }

    /// Waits for `moment`, with `more` writes after the return of the last key set.
    fn until(&self, moment: Moment, more: u64, since: &Since, cuts: &mut Cuts) -> Result<()> {
        let mut known = since.logs.clone();
        let mut finished = 0;
        wait::until(moment.name(), MOMENT, || {
            if self.is_over() {
                return Ok(());
            }
            let folders = logs::folders(&self.stage.config);
            let logs: Vec<Files> = folders.map(|(_, folder)| logs::files(&folder)).collect();
            // A completed checkpoint removes the log up to the checkpoint before it.
            let ended = logs.iter().zip(&known).filter(|(now, known)| now.oldest > known.oldest);
            finished += ended.count() as u64;
            known.clone_from(&logs);
            let writes = self.load.acknowledged();
            let gains = writes.iter().zip(&since.writes).map(|(now, then)| now - then);
            let gains: Vec<u64> = gains.collect();
            let served = !gains.contains(&0);
            let reached = match moment {
                Moment::Starting => {
                    logs.iter().zip(&since.logs).all(|(now, then)| now.newest > then.newest)
                }
                Moment::FirstWrite => gains.iter().any(|&gain| gain > 0),
                Moment::Serving => served && gains.iter().sum::<u64>() >= more,
                Moment::Checkpointed => served && finished > 0,
                Moment::Whole => served && is_whole(&self.observer.status()?).is_ok(),
            };
            let seen = || format!("{gains:?} writes a key set, {finished} checkpoints, {logs:?}");
            if reached { Ok(()) } else { Err(seen()) }
        })?;
        cuts.checkpoints += finished;
        if self.is_over() { bail!("no more power cuts") } else { Ok(()) }
    }

    /// Whether the run is decided: a lost key set never returns.
    fn is_over(&self) -> bool {
        self.stop.load(Ordering::Relaxed) || self.verdict.is_broken()
    }
}
