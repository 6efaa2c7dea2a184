//! The problems of servers that sidecars cannot reach.

use tandem_protocol::message::{Overview, UnreachableServer};

use super::{Problem, ProblemKind};
use crate::status::reachability::{UNREACHABLE_REMEDY, describe, is_critical};

pub fn find(overview: &Overview) -> impl Iterator<Item = Problem> {
    overview.unreachable_servers.iter().map(|server| problem(overview, server))
}

fn problem(overview: &Overview, server: &UnreachableServer) -> Problem {
    let id = format!("unreachable-{}", server.worker.server.0);
    let summary = describe(overview, server);
    if is_critical(overview, server) {
        Problem::critical(ProblemKind::ServerUnreachable, id, summary, UNREACHABLE_REMEDY)
    } else {
        Problem::warning(ProblemKind::ServerUnreachable, id, summary, UNREACHABLE_REMEDY)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: an unreachable server is a problem, which is critical if it affects most sidecars.
    //! Method: an overview with such a server, which is no primary.

    use tandem_protocol::message::WorkerAddress;
    use tandem_protocol::types::ServerId;

    use super::super::ProblemSeverity::{Critical, Warning};
    use super::*;

    #[test]
    fn the_severity_depends_on_the_share_of_the_sidecars() {
        let worker = WorkerAddress { server: ServerId(3), address: ([10, 0, 0, 3], 4_702).into() };
        for (sidecars, severity) in [(1, Warning), (2, Critical)] {
            let hosts = vec!["web-1".to_owned()];
            let server = UnreachableServer { worker, sidecars, sidecars_total: 3, hosts };
            let overview = Overview { unreachable_servers: vec![server], ..Overview::default() };
            let all = super::super::find(&overview, 0);
            let found = all.iter().find(|it| it.id == "unreachable-3").expect("a problem");
            assert_eq!(found.severity, severity);
            assert!(found.summary.contains("server 3 at 10.0.0.3:4702"), "{found:?}");
        }
    }
}
