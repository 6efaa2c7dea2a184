//! The section of the status about certificate expiry.

use std::collections::BTreeMap;

use tandem_server::status::{CertificateStatusReport, expiry_warning};

use super::columns::{self, Align};
use crate::output::counted;

/// One line for each group of processes whose certificates expire on the same day.
pub fn table(expiry: &CertificateStatusReport) -> String {
    let mut groups: BTreeMap<(i64, Option<i64>, u16), Vec<String>> = BTreeMap::new();
    for (name, facts) in expiry.processes() {
        let (own, authority) = expiry.days(facts);
        groups.entry((own, authority, facts.authorities)).or_default().push(name);
    }
    let rows = groups.into_iter().map(|((own, authority, authorities), names)| {
        let authority_days = authority.map_or("-".to_owned(), in_days);
        let trusts = if authorities == 0 { "-".to_owned() } else { authorities.to_string() };
        let warning = expiry_warning(own, authority).map(|it| format!(": {it}"));
        let users = format!("{}{}", names.join(" "), warning.unwrap_or_default());
        vec![in_days(own), authority_days, trusts, users]
    });
    let header = ["certificate", "CA", "trusted CAs", "used by"].map(|it| (it, Align::Left));
    format!("\n{}", columns::render(&header, rows))
}

pub fn in_days(days: i64) -> String {
    match days {
        0.. => counted(days, "day"),
        ..0 => "EXPIRED".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the status shows when each certificate expires, and warns in time.
    //! Method: reports with distant and with imminent expiry dates.

    use serde_json::Value;
    use tandem_protocol::message::CertificateValidity;
    use tandem_protocol::types::ServerId;

    use super::*;

    const DAY: i64 = 86_400;

    fn certificates(days: i64, authority: Option<i64>) -> CertificateStatusReport {
        let now = 1_800_000_000;
        let facts = |days: i64, authority: Option<i64>| CertificateValidity {
            ends: now + days * DAY,
            authority_ends: authority.map(|it| now + it * DAY),
            authorities: 1,
        };
        let servers =
            vec![(ServerId(1), facts(364, Some(3_000))), (ServerId(2), facts(days, authority))];
        let metaserver = facts(364, Some(3_000));
        CertificateStatusReport {
            report: tandem_protocol::message::CredentialsReport { metaserver, servers },
            standbys: Vec::new(),
            sidecars: Vec::new(),
            now,
        }
    }

    #[test]
    fn processes_with_the_same_days_left_share_a_line() {
        let table = table(&certificates(364, Some(3_000)));
        assert_eq!(table.lines().count(), 3, "{table}");
        assert!(
            table.contains("364 days     3000 days  1            metaserver s1 s2\n"),
            "{table}"
        );
    }

    #[test]
    fn columns_are_as_wide_as_their_contents() {
        let table = table(&certificates(36_499, Some(36_499)));
        assert!(table.contains("certificate  CA          trusted CAs  used by\n"), "{table}");
        assert!(table.contains("36499 days   36499 days  1            s2\n"), "{table}");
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
            let table = table(&certificates);
            let json = certificates.server(ServerId(2)).expect("it is known");
            assert_eq!(json["days_left"], days);
            assert_eq!(json["authority_days_left"], Value::from(authority));
            assert_eq!(json["warning"].is_string(), warned.is_some(), "{json}");
            assert_eq!(table.contains(": RE"), warned.is_some(), "{table}");
            assert!(table.contains(warned.unwrap_or_default()), "{table}");
            assert_eq!(table.contains("EXPIRED"), days < 0, "{table}");
        }
        assert_eq!(certificates(9, None).server(ServerId(3)), None);
        assert_eq!(certificates(9, None).metaserver()["ends"], "2028-01-14T08:00:00Z");
    }
}
