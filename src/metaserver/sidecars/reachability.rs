//! Sums up which servers the sidecars cannot reach (rule 73).

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{SidecarReport, UnreachableServer, WorkerAddress};

/// The most hosts that are named for one server.
const HOSTS_MAX: usize = 3;

/// Takes each report with its unreachable workers. A process reports once for each of its users,
/// and counts once.
pub fn by_server<'a>(
    reports: impl Iterator<Item = (&'a SidecarReport, &'a [WorkerAddress])>,
) -> Vec<UnreachableServer> {
    let (mut processes, mut servers) = (BTreeSet::new(), BTreeMap::new());
    for (report, workers) in reports {
        let process = (report.host.as_str(), report.address.as_str());
        processes.insert(process);
        for &worker in workers {
            servers.entry(worker.server).or_insert((worker, BTreeSet::new())).1.insert(process);
        }
    }
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let summarize = |(worker, affected): (WorkerAddress, BTreeSet<(&str, &str)>)| {
        let hosts = BTreeSet::from_iter(affected.iter().map(|(host, _)| *host));
        UnreachableServer {
            worker,
            sidecars: count(affected.len()),
            sidecars_total: count(processes.len()),
            hosts: hosts.into_iter().take(HOSTS_MAX).map(str::to_owned).collect(),
        }
    };
    servers.into_values().map(summarize).collect()
}

#[cfg(test)]
mod tests {
    //! Goal: a server is unreachable for as long as a running sidecar says so.
    //! Method: two sidecars, one of which has two users, report to a table.

    use tandem_protocol::message::{Access, SidecarId, SidecarRequest};
    use tandem_protocol::time::Time;
    use tandem_protocol::types::ServerId;

    use super::super::{SILENCE_MAX, SidecarCaller, SidecarTable};
    use super::*;

    fn send(table: &mut SidecarTable, request: SidecarRequest) {
        let caller = SidecarCaller { holder: "app".to_owned(), client: None };
        table.answer(Time(0), &caller, request, |_| false);
    }

    fn report_all(table: &mut SidecarTable) {
        for (id, host) in [(1, "web-1"), (2, "web-1"), (3, "web-2")] {
            let report = Box::new(SidecarReport { host: host.to_owned(), ..Default::default() });
            send(
                table,
                SidecarRequest::Report { id: SidecarId(id), report, profile: Box::default() },
            );
        }
    }

    #[test]
    fn a_server_is_unreachable_until_its_sidecar_reaches_it_or_is_silent() {
        let mut table = SidecarTable::new(0);
        table.on_access(&Access::default());
        let worker = WorkerAddress { server: ServerId(3), address: ([10, 0, 0, 3], 4_702).into() };
        let unreachable = |workers| SidecarRequest::Unreachable { id: SidecarId(1), workers };
        let hosts = vec!["web-1".to_owned()];
        let expected = [UnreachableServer { worker, sidecars: 1, sidecars_total: 2, hosts }];

        report_all(&mut table);
        send(&mut table, unreachable(vec![worker]));
        report_all(&mut table);
        assert_eq!(table.unreachable_servers(), expected);
        send(&mut table, unreachable(Vec::new()));
        assert_eq!(table.unreachable_servers(), []);
        send(&mut table, unreachable(vec![worker]));
        table.on_time(Time(0) + SILENCE_MAX);
        assert_eq!(table.unreachable_servers(), []);
    }
}
