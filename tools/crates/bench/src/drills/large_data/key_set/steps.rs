//! The events that the busy key set goes through. Each returns its metrics and failed checks.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tandem_local::stats::{tenth, thousandth};
use tandem_local::testbed::member;
use tandem_local::{Role, Testbed, status, wait};
use tandem_os::clock;
use tandem_protocol::database::Database;
use tandem_protocol::placement::Partitioner;
use tandem_protocol::status::Status;
use tandem_protocol::types::{Configuration, Member, ServerId};

use super::copy_meter::CopyMeter;
use super::data::{DATABASE, KeySetData};
use super::stalling_disk::StallingDisk;
use super::{KEY_SETS, MB};
use crate::harness::fixture::{run_admin, server};
use crate::harness::timing::seconds_since;
use crate::harness::{Report, metrics};

/// The share of the data that the copies of a restart must stay below.
const RESTART_PERCENT_MAX: f64 = 2.0;

/// The downtime of a reboot, which is below the default `replace_after`. With little data, it ends
/// when the server has missed the given share of the data.
const REBOOT_S: f64 = 30.0;
const REBOOT_MISSED_SHARE_MAX: f64 = 0.005;

/// The bytes that a resync may send for each byte of data.
const RESYNC_RATIO_MAX: f64 = 1.2;

/// The data is incompressible, so a lower ratio means that the meter misses transfers.
const RESYNC_RATIO_MIN: f64 = 0.8;

const BACKUP_TARGET_MB_PER_S: f64 = 30.0;

const STALL: Duration = Duration::from_secs(4);
const STALL_EVERY_S: f64 = 30.0;

/// A resync that is too short for that interval stalls after each such part of the data.
const STALL_EVERY_SHARE: f64 = 0.3;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct Steps<'a> {
    pub testbed: &'a mut Testbed,
    pub data: &'a KeySetData<'a>,
    pub copies: CopyMeter,
    pub disk: StallingDisk,
    /// The time limit of each step.
    pub timeout: Duration,
}

impl Steps<'_> {
    pub fn rolling_restart(&mut self) -> Result<Report> {
        self.measure_restart("restart", |steps| steps.admin(&["restart", "--rolling"]))
    }

    /// Stops the secondary for longer than `admin restart` does, as a reboot of its host would.
    pub fn reboot(&mut self) -> Result<Report> {
        self.measure_restart("reboot", |steps| {
            let id = secondary(&steps.until_healthy()?)?.server;
            let (bytes, begun) = (steps.data.stored_bytes() as f64, clock::now());
            steps.testbed.cluster.terminate(Role::Server(id), steps.timeout)?;
            while seconds_since(begun) < REBOOT_S
                && (steps.data.stored_bytes() as f64) < bytes * (1.0 + REBOOT_MISSED_SHARE_MAX)
            {
                std::thread::sleep(POLL_INTERVAL);
            }
            steps.testbed.cluster.start_server(id)
        })
    }

    fn measure_restart(
        &mut self,
        name: &str,
        restart: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<Report> {
        let old = secondary(&self.until_healthy()?)?;
        let (before, begun) = (self.copies.settled_total(), clock::now());
        let bytes = self.data.stored_bytes() as f64;
        restart(self).with_context(|| format!("the {name}"))?;
        let status = self.until_healthy()?;
        ensure!(!configuration(&status)?.contains(old), "the {name} did not stop the secondary");
        let seconds = seconds_since(begun);
        let copied = (self.copies.settled_total() - before) as f64;
        let percent = 100.0 * copied / bytes;
        let mut report = Report::default();
        report.metric(&format!("{name}_s"), tenth(seconds));
        report.metric(&format!("{name}_copied_mb"), tenth(copied / MB));
        report.metric(&format!("{name}_copied_percent"), thousandth(percent));
        report.check(
            percent < RESTART_PERCENT_MAX,
            format!("the {name} copied {percent:.1}% of the data"),
        );
        Ok(report)
    }

    /// A failed backup does not prevent the later steps, and a slow one is only reported.
    pub fn backup(&mut self) -> Result<Report> {
        let directory = self.testbed.cluster.directory().join("backup");
        let path = directory.to_str().context("the directory's name is not UTF-8")?;
        let (bytes, begun) = (self.data.stored_bytes() as f64, clock::now());
        let taken = self.admin(&["backup", path]);
        let seconds = seconds_since(begun);
        let rate = bytes / MB / seconds;
        let mut report = Report::default();
        match taken.and_then(|()| self.admin(&["verify-backup", path])) {
            Ok(()) => {
                report = metrics! {
                    "backup_s": tenth(seconds),
                    "backup_mb_per_s": tenth(rate),
                    "backup_meets_target": rate >= BACKUP_TARGET_MB_PER_S,
                };
            }
            Err(error) => report.check(false, format!("the backup failed: {error:#}")),
        }
        if directory.exists() {
            fs::remove_dir_all(&directory).context("removing the backup")?;
        }
        Ok(report)
    }

    /// Gives the secondary an empty disk that stalls. Returns the source of the resync too.
    pub fn resync(&mut self) -> Result<(Report, ServerId)> {
        let status = self.until_healthy()?;
        let (source, old) = (configuration(&status)?.primary.server, secondary(&status)?);
        let (before, begun) = (self.copies.settled_total(), clock::now());
        self.destroy(old.server)?;
        self.testbed.cluster.set_environment(self.disk.environment());
        self.testbed.cluster.start_server(old.server)?;

        let sent_ratio = |total: u64| (total - before) as f64 / self.data.stored_bytes() as f64;
        let (mut stalls, mut stalled_at, mut stalled_ratio) = (0, begun, 0.0);
        loop {
            let ratio = sent_ratio(self.copies.total());
            let status = self.testbed.status();
            let is_replaced = |status| configuration(status).is_ok_and(|it| !it.contains(old));
            if status.as_ref().is_ok_and(|it| status::is_healthy(it) && is_replaced(it)) {
                break;
            }
            ensure!(
                seconds_since(begun) < self.timeout.as_secs_f64(),
                "the resync did not finish within {:?}; it sent {ratio:.2} times the data",
                self.timeout
            );
            let is_due = seconds_since(stalled_at) >= STALL_EVERY_S
                || ratio - stalled_ratio >= STALL_EVERY_SHARE;
            // Above the limit the check has failed, and the resync may finish for the other checks.
            if is_due && ratio <= RESYNC_RATIO_MAX {
                stalled_at = clock::now();
                stalls += u32::from(self.disk.stall(STALL)?);
                stalled_ratio = sent_ratio(self.copies.total());
                println!("  stall {stalls}: {stalled_ratio:.2} times the data is sent");
            }
            std::thread::sleep(POLL_INTERVAL);
        }

        let seconds = seconds_since(begun);
        let ratio = sent_ratio(self.copies.settled_total());
        let mut report = metrics! {
            "resync_s": tenth(seconds),
            "resync_stalls": stalls,
            "resync_sent_to_data": thousandth(ratio),
        };
        report.check(
            (RESYNC_RATIO_MIN..=RESYNC_RATIO_MAX).contains(&ratio),
            format!("the resync sent {ratio:.2} times the data"),
        );
        report.check(stalls > 0, "no stall blocked a sync during the resync: raise --size-mb");
        let status = self.until_healthy()?;
        report.check(
            configuration(&status)?.contains(member(server(&status, old.server)?)),
            "the replica was rebuilt on another server than the one whose disk stalls",
        );
        Ok((report, source))
    }

    /// Kills a server and deletes its data.
    pub fn destroy(&mut self, id: ServerId) -> Result<()> {
        let cluster = &mut self.testbed.cluster;
        cluster.kill(Role::Server(id))?;
        let state = &cluster.config().server(id).context("a cluster has its servers")?.state;
        fs::remove_dir_all(state).with_context(|| format!("removing {}", state.display()))
    }

    fn admin(&self, words: &[&str]) -> Result<()> {
        let timeout = format!("--timeout={}s", self.timeout.as_secs());
        run_admin(self.testbed, &[words, &[&timeout]].concat())
    }

    /// Also waits for planned moves, whose bytes must not count for the next step.
    fn until_healthy(&self) -> Result<Status> {
        wait::until("full replication", self.timeout, || {
            std::thread::sleep(POLL_INTERVAL);
            let status = self.testbed.status()?;
            let is_moving = status.servers.iter().any(|server| server.learner_of > 0);
            if status::is_healthy(&status) && !is_moving {
                return Ok(status);
            }
            Err(format!("{:?}", status.servers))
        })
    }
}

fn secondary(status: &Status) -> Result<Member> {
    configuration(status)?.secondaries.first().copied().context("the key set has no secondary")
}

/// The replicas of the key set that has the data.
fn configuration(status: &Status) -> Result<&Configuration> {
    let database = Database::new(DATABASE).expect("a valid database");
    let set = Partitioner::from(KEY_SETS).key_set(database.prefix());
    let found = status.sets.iter().find(|it| it.set == set);
    found.and_then(|it| it.configuration.as_ref()).context("the key set has no replicas")
}
