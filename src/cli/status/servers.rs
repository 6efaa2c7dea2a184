//! The tables of servers in `status` and `admin servers list`.
//!
//! A cell is `-` if the server has no such value, and `unknown` if the value was not reported.

use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::{Overview, ServerActivity};
use tandem_protocol::space::DataSize;
use tandem_protocol::status::ServerStatus;
use tandem_protocol::time::Span;
use tandem_server::status::hosts::server_host_name;
use tandem_server::status::{ServerSummary, of_server, timestamp};
use time::OffsetDateTime;

use super::columns::{self, Align::Left, Align::Right, Column};
use super::table::{bytes, space};

const NONE: &str = "-";

const UNKNOWN: &str = "unknown";

const DETAILS: [Column; 7] = [
    ("address", Left),
    ("zone", Left),
    ("version", Left),
    ("uptime", Right),
    ("keys", Right),
    ("data", Right),
    ("requests/s", Right),
];

/// The state, the replicas, the host and the space usage of each server.
pub fn replicas(overview: &Overview) -> String {
    let header = [
        ("server", Left),
        ("incarnation", Left),
        ("state", Left),
        ("primary", Right),
        ("secondary", Right),
        ("learner", Right),
        ("process", Right),
        ("host", Left),
        ("space used", Left),
    ];
    let row = |it: &ServerStatus| {
        vec![
            it.id.to_string(),
            it.incarnation.to_string(),
            ServerSummary::of(overview, it).health.name().to_owned(),
            it.primary_of.to_string(),
            it.secondary_of.to_string(),
            it.learner_of.to_string(),
            it.process.to_string(),
            server_host_name(overview, it.id).unwrap_or(UNKNOWN).to_owned(),
            of_server(&overview.spaces, it.id).as_ref().map_or(NONE.to_owned(), space),
        ]
    };
    columns::render(&header, overview.status.servers.iter().map(row))
}

/// The address, zone, version, uptime, data and request rate of each server.
pub fn details(overview: &Overview, shows_state: bool) -> String {
    let mut header = vec![("server", Left)];
    header.extend(shows_state.then_some(("state", Left)));
    header.extend(DETAILS);
    let row = |it: &ServerStatus| {
        let server = ServerSummary::of(overview, it);
        let mut cells = vec![it.id.to_string()];
        cells.extend(shows_state.then(|| server.health.name().to_owned()));
        cells.extend(detail_cells(&server));
        cells
    };
    columns::render(&header, overview.status.servers.iter().map(row))
}

fn detail_cells(server: &ServerSummary) -> [String; DETAILS.len()] {
    let cell = |value: Option<String>, is_none: bool| {
        value.unwrap_or_else(|| if is_none { NONE } else { UNKNOWN }.to_owned())
    };
    let activity = |value: fn(&ServerActivity) -> String| {
        cell(server.activity().map(value), !server.health.is_running())
    };
    // A server that is down leaves its key sets, but its disk is not empty.
    let size = |value: fn(DataSize) -> String| {
        let is_down = !server.health.is_running();
        cell(server.size.filter(|it| it.bytes > 0 || !is_down).map(value), is_down)
    };
    [
        cell(server.address().map(|it| it.to_string()), server.details.is_some()),
        cell(server.zone().map(str::to_owned), server.details.is_some()),
        activity(|it| it.version.clone()),
        activity(|it| age(it.uptime)),
        size(|it| it.keys.to_string()),
        size(|it| bytes(it.bytes)),
        activity(|it| it.requests_per_second.to_string()),
    ]
}

/// Formats a past time, followed by its age.
pub fn time_with_age(at: OffsetDateTime) -> String {
    let elapsed = Duration::try_from(clock::wall_clock() - at).unwrap_or_default();
    format!("{} ({} ago)", timestamp(at), age(Span::from(elapsed)))
}

/// Formats a duration in its two largest units, such as `3d4h` or `59s`.
fn age(span: Span) -> String {
    let seconds = span.as_millis() / 1_000;
    let minutes = seconds / 60;
    let hours = seconds / 3_600;
    let days = seconds / 86_400;
    match seconds {
        ..60 => format!("{seconds}s"),
        60..3_600 => format!("{minutes}m{}s", seconds % 60),
        3_600..86_400 => format!("{hours}h{}m", minutes % 60),
        86_400.. => format!("{days}d{}h", hours % 24),
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a healthy cluster fits on one screen, dead servers are called dead, and unknown values
    //! are not shown as zero.
    //! Method: an overview of three servers and three metaservers, with one change at a time.

    use tandem_protocol::message::{
        CausesReport, CertificateValidity, ClusterDetails, CredentialsReport, MetaserverState,
        MetaserverStatus, ServerDetails,
    };
    use tandem_protocol::status::{ServerState, SetStatus};
    use tandem_protocol::types::{
        Configuration, Epoch, Incarnation, KeySet, LossEpoch, Member, ServerId,
    };
    use tandem_protocol::view::SetState;

    use super::*;
    use crate::status::{json, server_list, table};

    fn healthy() -> Overview {
        let mut overview = Overview::default();
        let member = |id| Member { server: ServerId(id), incarnation: Incarnation(1) };
        for number in 1..=3 {
            let (id, set) = (ServerId(number), KeySet(number - 1));
            overview.status.servers.push(ServerStatus {
                id,
                incarnation: Incarnation(1),
                state: ServerState::Up,
                primary_of: 1,
                secondary_of: 1,
                learner_of: 0,
                process: 4_194_304,
            });
            let configuration = Some(Configuration {
                loss_epoch: LossEpoch(0),
                epoch: Epoch(1),
                primary: member(number),
                secondaries: [member(number % 3 + 1)].into_iter().collect(),
            });
            let state = SetState::Available;
            let status = SetStatus { set, configuration, state, redundant: true, open: true };
            overview.status.sets.push(status);
            overview.sizes.push((set, DataSize { keys: 50_000_000, bytes: 50 << 30 }));
            let (version, uptime) = ("0.1.2".to_owned(), Span::from_millis(100_000_000));
            overview.server_details.push(ServerDetails {
                id,
                workers: vec![([192, 168, 100, 100], 4710).into()],
                zone: Some("europe-west1-b".to_owned()),
                downtime: Span::ZERO,
                is_port_closed: false,
                activity: Some(ServerActivity { version, uptime, requests_per_second: 250_000 }),
            });
            let (address, state) = (Some("meta:4700".to_owned()), MetaserverState::Standby);
            let metaserver = MetaserverStatus { id: number, address, state, process: None };
            overview.metaservers.push(metaserver);
        }
        let ends = 4_000_000_000;
        let metaserver = CertificateValidity { ends, authority_ends: Some(ends), authorities: 1 };
        overview.certificates = Some(CredentialsReport { metaserver, servers: Vec::new() });
        let last_backup = Some(1_700_000_000);
        overview.cluster_details =
            Some(ClusterDetails { replicas: 2, last_backup, ..ClusterDetails::default() });
        overview
    }

    /// The cells of the first server in `admin servers list`.
    fn first_row(overview: &Overview) -> String {
        let list = server_list(overview);
        list.lines().nth(1).expect("a row").split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_healthy_cluster_fits_on_one_screen() {
        let overview = healthy();
        for text in [table(&overview, false), server_list(&overview)] {
            assert!(text.lines().count() <= 24 && text.lines().all(|it| it.len() <= 100), "{text}");
            assert!(text.contains("replicas: 2; last backup: 2023-11-14T22:13:20Z ("), "{text}");
        }
        let row = "s1 up 192.168.100.100:4710 europe-west1-b 0.1.2 1d3h 100000000 100 GiB 250000";
        assert_eq!(first_row(&overview), row);
    }

    #[test]
    fn a_server_that_is_gone_is_not_called_suspected() {
        for (seconds, is_port_closed, is_stopped, health) in [
            (9, false, false, "suspected"),
            (10, false, false, "dead"),
            (0, true, false, "dead"),
            (60, true, true, "stopped"),
        ] {
            let mut overview = healthy();
            overview.status.servers[0].state = ServerState::Suspected;
            overview.server_details[0].downtime = Span::from_millis(seconds * 1_000);
            overview.server_details[0].is_port_closed = is_port_closed;
            let stopped = is_stopped.then_some(ServerId(1)).into_iter().collect();
            overview.causes = Some(CausesReport { stopped, ..CausesReport::default() });
            let row = first_row(&overview);
            assert!(row.starts_with(&format!("s1 {health} ")) && row.contains(" - - "), "{row}");
            assert_eq!(table(&overview, false).contains("suspected"), health == "suspected");
            let server = &json(&overview)["servers"][0];
            assert_eq!(server["state"], "suspected");
            assert_eq!(server["health"], health);
        }
    }

    #[test]
    fn values_that_older_versions_do_not_report_are_unknown() {
        let mut overview = healthy();
        (overview.server_details[0].activity, overview.server_details[0].zone) = (None, None);
        overview.sizes.remove(0);
        let unknown = |cells| " unknown".repeat(cells);
        assert_eq!(first_row(&overview), format!("s1 up 192.168.100.100:4710 -{}", unknown(5)));
        let overview = Overview { status: overview.status, ..Overview::default() };
        assert_eq!(first_row(&overview), format!("s1 up{}", unknown(7)));
        assert!(server_list(&overview).contains("replicas: unknown; last backup: unknown"));
        assert!(json(&overview)["servers"][0]["keys"].is_null());
    }

    #[test]
    fn a_zone_cannot_command_the_terminal() {
        let mut overview = healthy();
        overview.server_details[0].zone = Some("\x1b[2Ja\nb".to_owned());
        assert!(first_row(&overview).contains(r" \u{1b}[2Ja\nb "));
    }
}
