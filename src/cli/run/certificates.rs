//! The part of the status that is about certificates: how long each process's own is good.

use std::collections::BTreeMap;
use std::fmt::Write;

use serde_json::{Value, json};
use tandem_protocol::message::{CredentialFacts, CredentialsReport};
use tandem_protocol::types::ServerId;
use time::OffsetDateTime;

use super::watch::stamp;

/// What is known of all processes, and the asker's clock in seconds since 1970.
#[derive(Clone, Debug)]
pub(super) struct Certificates {
    pub(super) report: CredentialsReport,
    pub(super) now: i64,
}

impl Certificates {
    /// A line for all processes that have the same days left.
    pub(super) fn table(&self) -> String {
        let CredentialsReport { metaserver, servers } = &self.report;
        let mut groups: BTreeMap<(i64, Option<i64>, u16), Vec<String>> = BTreeMap::new();
        let meta = [("metaserver".to_owned(), metaserver)].into_iter();
        for (name, facts) in meta.chain(servers.iter().map(|(id, it)| (id.to_string(), it))) {
            let (own, authority) = self.days(facts);
            groups.entry((own, authority, facts.authorities)).or_default().push(name);
        }
        let mut text = "\ncertificate  CA         trusted CAs  used by\n".to_owned();
        for ((own, authority, authorities), names) in groups {
            let authority_days = authority.map_or("-".to_owned(), in_days);
            let (own_days, names) = (in_days(own), names.join(" "));
            let trusts = if authorities == 0 { "-".to_owned() } else { authorities.to_string() };
            // Writing to a string does not fail.
            let _ = write!(text, "{own_days:<11}  {authority_days:<9}  {trusts:<11}  {names}");
            if let Some(warning) = warning(own, authority) {
                let _ = write!(text, ": {warning}");
            }
            text.push('\n');
        }
        text
    }

    /// For programs: the metaserver's.
    pub(super) fn metaserver(&self) -> Value {
        self.json(&self.report.metaserver)
    }

    /// For programs: a server's; none if it has no link to the metaserver.
    pub(super) fn server(&self, server: ServerId) -> Option<Value> {
        let found = self.report.servers.iter().find(|(id, _)| *id == server);
        found.map(|(_, facts)| self.json(facts))
    }

    fn json(&self, facts: &CredentialFacts) -> Value {
        let (own, authority) = self.days(facts);
        json!({
            "days_left": own,
            "ends": moment(facts.ends),
            "authority_days_left": authority,
            "authority_ends": facts.authority_ends.and_then(moment),
            "authorities": (facts.authorities > 0).then_some(facts.authorities),
            "warning": warning(own, authority),
        })
    }

    /// Days left of a process's own certificate, and of its authority.
    fn days(&self, facts: &CredentialFacts) -> (i64, Option<i64>) {
        let left = |end| CredentialFacts::days_left(end, self.now);
        (left(facts.ends), facts.authority_ends.map(left))
    }
}

fn in_days(days: i64) -> String {
    match days {
        0 => "0 days".to_owned(),
        1 => "1 day".to_owned(),
        2.. => format!("{days} days"),
        ..0 => "EXPIRED".to_owned(),
    }
}

/// What to do about so many days left, if anything.
fn warning(own: i64, authority: Option<i64>) -> Option<&'static str> {
    let soon = |days: i64| days < CredentialFacts::DAYS_LEFT_MIN;
    match (soon(own), authority.is_some_and(soon)) {
        // A certificate does not outlive its authority.
        (_, true) => Some("REPLACE the CA, starting with `tandem-certs add-ca`"),
        (true, false) => Some("RENEW with `tandem-certs issue ... --force`; no restart is needed"),
        (false, false) => None,
    }
}

fn moment(second: i64) -> Option<String> {
    OffsetDateTime::from_unix_timestamp(second).ok().map(stamp)
}

#[cfg(test)]
mod tests {
    //! Goal: everybody sees how long each process's certificate is good, and is warned in time.
    //! Method: a report of processes with much and with little time left.

    use super::*;

    const DAY: i64 = 86_400;

    fn certificates(days: i64, authority: Option<i64>) -> Certificates {
        let now = 1_800_000_000;
        let facts = |days: i64, authority: Option<i64>| CredentialFacts {
            ends: now + days * DAY,
            authority_ends: authority.map(|it| now + it * DAY),
            authorities: 1,
        };
        let servers =
            vec![(ServerId(1), facts(364, Some(3_000))), (ServerId(2), facts(days, authority))];
        let metaserver = facts(364, Some(3_000));
        Certificates { report: CredentialsReport { metaserver, servers }, now }
    }

    #[test]
    fn processes_with_the_same_days_left_share_a_line() {
        let table = certificates(364, Some(3_000)).table();
        assert_eq!(table.lines().count(), 3, "{table}");
        assert!(
            table.contains("364 days     3000 days  1            metaserver s1 s2\n"),
            "{table}"
        );
    }

    #[test]
    fn warnings_begin_with_thirty_days_left() {
        for (days, authority, warned) in [
            (30, Some(400), None),
            (29, Some(400), Some("RENEW")),
            (-1, None, Some("RENEW")),
            (29, Some(29), Some("REPLACE")),
        ] {
            let certificates = certificates(days, authority);
            let table = certificates.table();
            let json = certificates.server(ServerId(2)).expect("it is known");
            assert_eq!(
                (&json["days_left"], &json["authority_days_left"]),
                (&Value::from(days), &Value::from(authority))
            );
            assert_eq!(json["warning"].is_string(), warned.is_some(), "{json}");
            assert_eq!(table.contains(": RE"), warned.is_some(), "{table}");
            assert!(table.contains(warned.unwrap_or_default()), "{table}");
            assert_eq!(table.contains("EXPIRED"), days < 0, "{table}");
        }
        assert_eq!(certificates(9, None).server(ServerId(3)), None);
        assert_eq!(certificates(9, None).metaserver()["ends"], "2028-01-14T08:00:00Z");
    }
}
