//! The top of the page: the health, the headline, and the tiles that show a state.
//!
//! The health and the headline are those of the most severe problem, and no tile is more severe.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tandem_protocol::message::{MetaserverState, Overview, SlowDisk};
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::status::ServerStatus;

use super::counted;
use super::problems::ProblemSeverity::{Critical, Warning};
use super::problems::{Problem, ProblemSeverity};
use crate::status::reachability::{self, affects_most_sidecars};
use crate::status::sidecars::{NO_SIDECAR, has_no_sidecar};
use crate::status::{
    self, KeySetCondition, ServerCondition, ServerSummary, ToleratedFailures, of_server,
};

const UNKNOWN: &str = "–";

#[derive(Debug)]
pub struct Banner {
    /// `None` if there is no problem.
    pub health: Option<ProblemSeverity>,
    pub headline: String,
    /// Says that requests are still served despite a problem, and whether no sidecar runs.
    pub reassurance: Option<String>,
    pub servers: Tile,
    pub metaservers: Tile,
    pub key_sets: Tile,
    pub tolerance: Tile,
}

#[derive(Debug)]
pub struct Tile {
    pub value: String,
    pub note: String,
    pub severity: Option<ProblemSeverity>,
}

/// A word for an item of a tile that is not simply in order.
pub type Remark = (&'static str, Option<ProblemSeverity>);

impl Banner {
    /// `problems` has the most severe first.
    pub fn new(overview: &Overview, problems: &[Problem], sets: &[KeySetCondition]) -> Banner {
        let health = problems.first().map(|problem| problem.severity);
        let availability = availability(sets).filter(|_| health != Some(Critical));
        let (headline, reassurance) = match problems.first() {
            Some(problem) => (problem.first_sentence().to_owned(), availability),
            None => (availability.unwrap_or_default(), None),
        };
        let reassurance = match reassurance {
            _ if !has_no_sidecar(overview) => reassurance,
            Some(text) => Some(format!("{text} {NO_SIDECAR}")),
            None => Some(NO_SIDECAR.to_owned()),
        };
        if status::is_state_lost(overview) {
            // The empty state says nothing about the cluster.
            let [servers, key_sets, tolerance] = [(); 3].map(|()| Tile::new(UNKNOWN, "not known"));
            let metaservers = Tile { severity: health, ..Tile::new(UNKNOWN, "state lost") };
            let reassurance = Some(status::STATE_LOST_EFFECT.to_owned());
            return Banner {
                health,
                headline,
                reassurance,
                servers,
                metaservers,
                key_sets,
                tolerance,
            };
        }
        Banner {
            health,
            headline,
            reassurance,
            servers: servers(overview),
            metaservers: metaservers(overview),
            key_sets: key_sets(sets),
            tolerance: tolerance(overview, health),
        }
    }

    pub fn tiles_json(&self) -> Value {
        let tile = |Tile { value, note, severity }: &Tile| {
            let tone = severity.map(ProblemSeverity::name);
            json!({ "value": value, "note": note, "tone": tone })
        };
        json!({
            "servers": tile(&self.servers),
            "metaservers": tile(&self.metaservers),
            "key_sets": tile(&self.key_sets),
            "tolerance": tile(&self.tolerance),
        })
    }
}

impl Tile {
    fn new(value: impl Into<String>, note: impl Into<String>) -> Tile {
        Tile { value: value.into(), note: note.into(), severity: None }
    }

    /// Replaces the note by a tally of `remarks`, such as "2 dead, 1 full", if there are any.
    fn with_remarks(self, remarks: impl Iterator<Item = Remark>) -> Tile {
        let (mut counts, mut severity) = (BTreeMap::<&str, usize>::new(), None);
        for (word, own) in remarks {
            *counts.entry(word).or_default() += 1;
            severity = severity.max(own);
        }
        let tally = Vec::from_iter(counts.iter().map(|(word, count)| format!("{count} {word}")));
        if tally.is_empty() { self } else { Tile { note: tally.join(", "), severity, ..self } }
    }
}

/// `None` unless every key set serves all requests.
fn availability(sets: &[KeySetCondition]) -> Option<String> {
    let count = |wanted| sets.iter().filter(|&&condition| condition == wanted).count();
    let short = count(KeySetCondition::UnderReplicated);
    let all = counted(sets.len(), "key set");
    let sentence = match short {
        0 => format!("{all} available, with all replicas in sync."),
        _ => format!("{all} available, {short} under-replicated."),
    };
    (!sets.is_empty() && count(KeySetCondition::Healthy) + short == sets.len()).then_some(sentence)
}

fn running_of(running: usize, all: usize) -> String {
    if running == all { all.to_string() } else { format!("{running} of {all}") }
}

fn servers(overview: &Overview) -> Tile {
    let all = &overview.status.servers;
    let is_running = |it: &&ServerStatus| ServerSummary::of(overview, it).health.is_running();
    let value = running_of(all.iter().filter(is_running).count(), all.len());
    let remarks = all.iter().filter_map(|server| server_remark(overview, server));
    Tile::new(value, if all.is_empty() { "none registered" } else { "all up" })
        .with_remarks(remarks)
}

pub fn server_remark(overview: &Overview, server: &ServerStatus) -> Option<Remark> {
    let health = ServerSummary::of(overview, server).health;
    let level = of_server(&overview.spaces, server.id).map_or(SpaceLevel::Ok, |it| it.level);
    let unreachable = overview.unreachable_servers.iter().find(|it| it.worker.server == server.id);
    let slow_disk = overview.slow_disks.iter().find(|disk| disk.server == server.id);
    match (level, unreachable) {
        _ if !health.is_running() => Some((health.name(), Some(Warning))),
        _ if slow_disk.is_some() && status::slow_disks::blocks_writes(overview, server.id) => {
            Some(("with a hung disk", Some(Critical)))
        }
        (SpaceLevel::Hard, _) => Some(("full", Some(Critical))),
        (_, Some(server)) if affects_most_sidecars(server) => Some(("unreachable", Some(Critical))),
        (_, Some(server)) => {
            let is_critical = reachability::is_critical(overview, server);
            Some(("partly unreachable", Some(if is_critical { Critical } else { Warning })))
        }
        (SpaceLevel::Soft | SpaceLevel::High, None) => Some(("low on space", Some(Warning))),
        _ if slow_disk.is_some_and(SlowDisk::is_hung) => Some(("with a hung disk", Some(Warning))),
        _ if slow_disk.is_some() => Some(("with a slow disk", Some(Warning))),
        (SpaceLevel::Ok, None) => (health != ServerCondition::Up).then(|| (health.name(), None)),
    }
}

fn metaservers(overview: &Overview) -> Tile {
    let all = status::metaservers(overview);
    let absent = all.iter().map(|it| it.state).filter(|state| match state {
        MetaserverState::Missing | MetaserverState::Unknown => true,
        MetaserverState::Active | MetaserverState::Standby => false,
    });
    let space = overview.metaserver_space.as_ref().and_then(|own| match own.space.level {
        _ if own.waits => Some(("out of space", Some(Critical))),
        SpaceLevel::Ok => None,
        _ => (!status::is_in_etcd(overview)).then_some(("low on space", Some(Warning))),
    });
    let count = all.len().max(1);
    let witnesses = all.iter().filter(|it| status::is_witness(overview, it)).count();
    let note = match ((count - 1).saturating_sub(witnesses), witnesses) {
        (0, _) => "no standby".to_owned(),
        (standbys, 0) => format!("1 active, {standbys} standby"),
        (standbys, witnesses) => format!("1 active, {standbys} standby, {witnesses} witness"),
    };
    let tile = Tile::new(running_of(count - absent.clone().count(), count), note);
    tile.with_remarks(absent.map(|state| (state.name(), Some(Warning))).chain(space))
}

fn key_sets(sets: &[KeySetCondition]) -> Tile {
    let others = sets.iter().filter(|&&condition| condition != KeySetCondition::Healthy);
    let remark = |condition: &KeySetCondition| {
        (condition.name(), Some(if condition.is_critical() { Critical } else { Warning }))
    };
    Tile::new(sets.len().to_string(), if sets.is_empty() { "not created" } else { "all healthy" })
        .with_remarks(others.map(remark))
}

fn tolerance(overview: &Overview, health: Option<ProblemSeverity>) -> Tile {
    let Some(ToleratedFailures { hosts, zones }) = ToleratedFailures::of(overview) else {
        return Tile::new(UNKNOWN, "not known yet");
    };
    let value = counted(hosts, "host");
    match (hosts, zones) {
        (0, _) => {
            Tile { severity: health.min(Some(Warning)), ..Tile::new(value, "no host may fail now") }
        }
        (_, Some(zones)) => Tile::new(value, format!("or {}", counted(zones, "zone"))),
        (_, None) => Tile::new(value, "at a time"),
    }
}
