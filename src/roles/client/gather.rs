//! Collects the parts of `status`, each of which is a request of its own.
//!
//! A part whose request fails is listed in `Overview::unknown`, so that it is never mistaken for
//! "nothing to report". A metaserver that is too old to track a part has nothing to report.

use super::certificates::Certificates;
use super::operate::refusal;
use super::status::Overview;
use crate::client::AskError;
use crate::clock;
use crate::protocol::message::{ClusterAnswer, ClusterRefusal, ClusterRequest, ElasticRequest};
use crate::protocol::meta::Status;

/// A part of the status that the metaserver did not provide.
#[derive(Clone, Debug)]
pub(super) struct UnknownPart {
    pub name: &'static str,
    pub reason: String,
    /// False for the parts that a metaserver with a full disk always refuses: `status` has to work
    /// in that state, and reports it.
    pub is_error: bool,
}

/// Data loss comes first, in case the metaserver stops answering.
const PARTS: [(&str, ClusterRequest); 9] = [
    ("losses", ClusterRequest::Losses),
    ("lost_early_writes", ClusterRequest::Elastic(ElasticRequest::LostWrites)),
    ("shortages", ClusterRequest::Shortages),
    ("space", ClusterRequest::Space),
    ("metaserver", ClusterRequest::OwnSpace),
    ("certificates", ClusterRequest::Credentials),
    ("ended_processes", ClusterRequest::Endings),
    ("failure_timeouts", ClusterRequest::Patience),
    ("load", ClusterRequest::Elastic(ElasticRequest::Report)),
];

/// Adds the other parts to `status`. After a request goes unanswered no more are sent, so a dead
/// metaserver costs one timeout.
pub(super) async fn overview(
    status: Status,
    mut ask: impl AsyncFnMut(ClusterRequest) -> Result<ClusterAnswer, AskError>,
) -> Overview {
    let mut overview = Overview { status, ..Overview::default() };
    let mut unanswered = None;
    for (name, request) in PARTS {
        let answer = match unanswered.take() {
            Some(error) => Err(error),
            None => ask(request.clone()).await,
        };
        let (reason, is_error) = match answer {
            Ok(ClusterAnswer::Refused(ClusterRefusal::Older)) => continue,
            Ok(ClusterAnswer::Refused(it)) => (refusal(it).words, it != ClusterRefusal::DiskFull),
            Ok(answer) => match store(&mut overview, &request, answer) {
                Some(()) => continue,
                None => ("the metaserver's answer does not fit the request".to_owned(), true),
            },
            Err(error) => (unanswered.insert(error).to_string(), true),
        };
        overview.unknown.push(UnknownPart { name, reason, is_error });
    }
    overview
}

/// `None` if `answer` is not an answer to `request`.
fn store(overview: &mut Overview, request: &ClusterRequest, answer: ClusterAnswer) -> Option<()> {
    use {ClusterAnswer as Answer, ClusterRequest as Request};
    match (request, answer) {
        (Request::Losses, Answer::Losses(it)) => overview.losses = it,
        (Request::Shortages, Answer::Shortages(it)) => overview.shortages = it,
        (Request::Space, Answer::Space(it)) => overview.spaces = it,
        (Request::OwnSpace, Answer::OwnSpace(it)) => overview.own = Some(it),
        (Request::Endings, Answer::Endings(it)) => overview.endings = it,
        (Request::Patience, Answer::Patience(it)) => overview.patience = it,
        (Request::Elastic(ElasticRequest::Report), Answer::Elastic(it)) => overview.elastic = it,
        (Request::Elastic(ElasticRequest::LostWrites), Answer::LostWrites(it)) => {
            overview.lost_writes = it;
        }
        (Request::Credentials, Answer::Credentials(report)) => {
            let now = clock::wall_clock().unix_timestamp();
            overview.certificates = Some(Certificates { report, now });
        }
        _ => return None,
    }
    Some(())
}

#[cfg(test)]
mod tests {
    //! Goal: no failed request looks like "nothing to report".
    //! Method: a mock metaserver fails each request in turn, in each way.

    use super::super::status::{json, table};
    use super::*;
    use crate::client::block_on;

    /// The mock fails `failing` with `failure`, and is too old for all other requests.
    fn gather(failing: &ClusterRequest, failure: &Result<ClusterAnswer, AskError>) -> Overview {
        let older = Ok(ClusterAnswer::Refused(ClusterRefusal::Older));
        block_on(overview(Status::default(), async |request| {
            if request == *failing { failure.clone() } else { older.clone() }
        }))
    }

    #[test]
    fn every_failed_request_is_reported() {
        let failures = [
            (Ok(ClusterAnswer::Refused(ClusterRefusal::Busy)), true),
            (Ok(ClusterAnswer::Refused(ClusterRefusal::DiskFull)), false),
            (Ok(ClusterAnswer::Noted), true),
            (Err(AskError::Unanswered { reason: "timeout".to_owned() }), true),
        ];
        for (index, (name, request)) in PARTS.iter().enumerate() {
            for (failure, is_error) in &failures {
                let overview = gather(request, failure);
                let skipped = if failure.is_err() { PARTS.len() - index - 1 } else { 0 };
                assert_eq!(overview.unknown.len(), 1 + skipped, "{name}: {failure:?}");
                assert_eq!(overview.unknown[0].is_error, *is_error);
                assert_eq!(json(&overview)["unknown"][0]["part"], *name);
                assert!(table(&overview, false).contains(&format!("UNKNOWN: {name}")));
            }
        }
    }

    #[test]
    fn empty_answers_and_older_metaservers_are_not_failures() {
        let overview = gather(&ClusterRequest::Losses, &Ok(ClusterAnswer::Losses(Vec::new())));
        assert_eq!(json(&overview)["unknown"], serde_json::json!([]));
        assert!(!table(&overview, false).contains("UNKNOWN"));
    }
}
