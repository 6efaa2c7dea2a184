//! Derives the steps that end an outage.
//!
//! A process that does not answer this host may still run, so no step discards anything. Commands
//! are enclosed in backticks.

use tandem_protocol::types::Member;
use tandem_protocol::view::SetEntry;
use tandem_server::status::hosts::remote_host;

use super::advice::OutageCause;
use super::{MetaserverStore, Outage, ProbeOutcome, ProbedProcess};

impl Outage {
    /// The remedy, in order.
    pub(super) fn steps(&self) -> Vec<String> {
        let cause = self.cause();
        if cause == OutageCause::SlowMetaserver {
            let step = "Run `tandem status` again, with a longer --timeout. If it fails again, \
                        check the active metaserver's log, disk and load.";
            return vec![step.to_owned()];
        }
        if let Some(ProbedProcess { address, .. }) = self.unreachable_active() {
            return vec![
                format!("Check that this host reaches {address} over UDP."),
                "Run `tandem status` on another host.".to_owned(),
            ];
        }
        let mut steps = vec![
            "Do not stop or restart a running server until a metaserver is active.".to_owned(),
        ];
        if self.metaservers.iter().chain(&self.servers).any(ProbedProcess::has_failed) {
            steps.push("Correct the connection errors.".to_owned());
        }
        if cause == OutageCause::NothingAnswers {
            steps.push("Check the addresses, and that this host reaches them over UDP.".to_owned());
        }
        steps.extend(self.metaserver_steps());
        steps.extend(self.server_steps());
        steps
    }

    fn metaserver_steps(&self) -> Vec<String> {
        let silent = Vec::from_iter(self.metaservers.iter().filter(|it| it.is_silent()));
        let mut steps = Vec::from_iter(silent.iter().copied().map(start_metaserver));
        if !silent.is_empty() {
            steps.push(format!(
                "If a metaserver runs already, it may be active: check that this host reaches its \
                 client port over UDP ({}). If it hangs, check its disk and its log, and \
                 restart it.",
                addresses(&silent)
            ));
        }
        if self.store == Some(MetaserverStore::Etcd) {
            steps.push("Check that etcd is healthy, and that the metaservers reach it.".to_owned());
            return steps;
        }
        // The servers of a cluster that has never started cannot register.
        let may_be_new = self.servers.iter().all(|it| it.outcome != ProbeOutcome::Serving);
        if may_be_new && self.has_standby() && !silent.is_empty() {
            let all = self.metaservers.len();
            steps.push(format!("A new cluster starts only when all {all} metaservers run."));
        }
        if self.cause() == OutageCause::NoneElected {
            let logs = "If no metaserver is active after 10 s, read their logs, which say why. A \
                        metaserver cannot vote while its disk hangs or is full. If one is \
                        unreachable, check that they reach each other on their `listen` ports \
                        (UDP).";
            let lost = "If the logs say that most metaservers have lost their state, as after a \
                        start with an empty disk, no election can succeed: see \
                        docs/runbook.md#the-metaservers-state-is-lost.";
            steps.extend([logs, lost].map(str::to_owned));
        }
        steps
    }

    fn server_steps(&self) -> Vec<String> {
        let is_missing =
            |server: &&ProbedProcess| server.is_silent() && self.may_hold_replicas(server);
        let silent = Vec::from_iter(self.servers.iter().filter(is_missing));
        let unspawned = silent.iter().copied().filter(|it| !it.is_spawned);
        let mut steps = Vec::from_iter(unspawned.map(start_server));
        if !steps.is_empty() {
            steps.push(format!(
                "If a server runs already, read its log, and check that this host reaches it over \
                 UDP ({}).",
                addresses(&silent)
            ));
        }
        if self.has_unexplained_read_failure() {
            let step = "Some key sets fail reads although their servers answer. Check that the \
                        servers reach each other, and that this host reaches them, on all of their \
                        workers' ports (UDP).";
            steps.push(step.to_owned());
        }
        steps
    }

    /// A server without replicas cannot end the outage, and may have been removed.
    fn may_hold_replicas(&self, server: &ProbedProcess) -> bool {
        let is_server = |member: Member| Some(member.server.0) == server.id;
        let may_hold = |set: &SetEntry| {
            set.configuration.as_ref().is_none_or(|it| it.members().any(is_server))
        };
        self.view.as_ref().is_none_or(|view| view.sets.iter().any(may_hold))
    }

    /// Whether a key set has failed its read although the servers of all its replicas answer.
    fn has_unexplained_read_failure(&self) -> bool {
        let Some((view, readable)) = self.view.as_ref().zip(self.readable.as_ref()) else {
            return false;
        };
        let answers = |member: Member| {
            let mut servers = self.servers.iter().filter(|it| it.id == Some(member.server.0));
            !view.is_dead(member) && servers.any(|it| it.outcome == ProbeOutcome::Serving)
        };
        view.sets.iter().zip(readable).any(|(set, is_readable)| {
            !is_readable && set.configuration.iter().any(|it| it.members().all(answers))
        })
    }
}

fn addresses(processes: &[&ProbedProcess]) -> String {
    Vec::from_iter(processes.iter().map(|it| it.address.to_string())).join(", ")
}

fn start_metaserver(process: &ProbedProcess) -> String {
    let id = process.id.map_or("N".to_owned(), |id| id.to_string());
    start(process, "metaserver", "tandem-meta", &format!("--role meta --id {id}"))
}

fn start_server(process: &ProbedProcess) -> String {
    let id = process.id.map_or("N".to_owned(), |id| id.to_string());
    start(process, "server", &format!("tandem-server@{id}"), &format!("--role server --id {id}"))
}

/// Only a metaserver knows how the cluster is installed, so the address has to suggest it.
fn start(process: &ProbedProcess, role: &str, unit: &str, arguments: &str) -> String {
    let address = process.address.to_string();
    let name = process.name(role);
    match remote_host(&address) {
        Some(host) if host.split('.').any(|label| label == "svc") => {
            format!("Check the pod of {name} with `kubectl get pods`.")
        }
        Some(host) => format!("Start {name}: run `systemctl start {unit}` on {host}."),
        None => format!("Start {name}: run `tandem {arguments}`, or start its service."),
    }
}
