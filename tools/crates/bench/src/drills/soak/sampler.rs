//! Measures the processes and the directories of a soak.
//!
//! Roles and replicas move between hosts, so CPU time and disk space are summed over all servers,
//! and over all metaservers. Memory is measured for each process.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use tandem_disk::durable::files;
use tandem_local::stats::hundredth;
use tandem_local::{Cluster, anonymous_rss};

use super::deployment::Host;
use super::samples::Sample;
use crate::harness::cpu::cpu_time;

const MIB: f64 = (1 << 20) as f64;

#[derive(Clone)]
struct SampledProcess {
    name: String,
    group: &'static str,
    pid: u32,
}

pub struct Sampler {
    /// The sidecars and the archiver, which never restart.
    clients: Vec<SampledProcess>,
    /// The CPU time of each process at the previous sample.
    cpu_times: BTreeMap<u32, Duration>,
}

impl Sampler {
    pub fn new(sidecars: [u32; 2], archiver: u32) -> Sampler {
        let sidecar = |(number, pid)| SampledProcess {
            name: format!("sidecar_{number}"),
            group: "sidecars",
            pid,
        };
        let archiver = SampledProcess { name: "archiver".into(), group: "archiver", pid: archiver };
        let clients = (1..).zip(sidecars).map(sidecar).chain([archiver]).collect();
        Sampler { clients, cpu_times: BTreeMap::new() }
    }

    /// Returns a sample with the resource usage. Fails if a process has exited, except on `down`.
    pub fn sample(&mut self, cluster: &Cluster, down: Option<Host>) -> Result<Sample> {
        let mut sample = Sample::default();
        let earlier = std::mem::take(&mut self.cpu_times);
        for SampledProcess { name, group, pid } in self.running(cluster, down)? {
            let memory = anonymous_rss(pid).with_context(|| format!("{name} has exited"))?;
            sample.memory_mib.insert(name, hundredth(memory as f64 / MIB));
            let total = cpu_time(&[pid])?;
            let used = total.saturating_sub(earlier.get(&pid).copied().unwrap_or_default());
            *sample.cpu_us.entry(group.to_owned()).or_default() += used.as_micros() as f64;
            self.cpu_times.insert(pid, total);
        }
        let held = |path: &str| files::held(&cluster.directory().join(path));
        let of_hosts = |kind: &str| {
            Host::ALL.iter().map(|host| held(&format!("state/{kind}-{}", host.0))).sum()
        };
        for (name, bytes) in [
            ("archive", held("archive")),
            ("servers", of_hosts("server")),
            ("metaservers", of_hosts("meta")),
        ] {
            sample.disk_mib.insert(name.to_owned(), hundredth(bytes? as f64 / MIB));
        }
        Ok(sample)
    }

    fn running(&self, cluster: &Cluster, down: Option<Host>) -> Result<Vec<SampledProcess>> {
        let (processes, mut running) = (cluster.processes()?, self.clients.clone());
        for host in Host::ALL.into_iter().filter(|&host| Some(host) != down) {
            for (role, kind, group) in
                [(host.server(), "server", "servers"), (host.metaserver(), "meta", "metaservers")]
            {
                let name = format!("{kind}_{}", host.0);
                let process = processes.iter().find(|process| process.role == role);
                let pid = process.with_context(|| format!("{name} has exited"))?.pid.unsigned_abs();
                running.push(SampledProcess { name, group, pid });
            }
        }
        Ok(running)
    }
}
