//! The time until the certificate of each process expires.

use serde_json::{Value, json};
use tandem_os::clock;
use tandem_protocol::message::{CertificateValidity, CredentialsReport, Overview, SidecarStatus};
use tandem_protocol::types::ServerId;
use time::OffsetDateTime;

use super::timestamp;

/// The certificates of all processes, evaluated at one time.
#[derive(Clone, Debug)]
pub struct CertificateStatusReport {
    pub report: CredentialsReport,
    pub standbys: Vec<(u16, CertificateValidity)>,
    /// By identity, host and address.
    pub sidecars: Vec<(String, CertificateValidity)>,
    /// Unix time in seconds.
    pub now: i64,
}

impl CertificateStatusReport {
    /// None if the metaserver did not report certificates.
    #[must_use]
    pub fn of(overview: &Overview) -> Option<CertificateStatusReport> {
        let report = overview.certificates.clone()?;
        let standbys = overview.standby_certificates.clone();
        let sidecars =
            overview.sidecars.iter().filter_map(|SidecarStatus { identity, report, .. }| {
                Some((
                    format!("{identity}@{}/{}", report.host, report.address),
                    report.certificate?,
                ))
            });
        Some(CertificateStatusReport {
            report,
            standbys,
            sidecars: sidecars.collect(),
            now: clock::wall_clock().unix_timestamp(),
        })
    }

    /// The metaserver's certificate as JSON.
    pub fn metaserver(&self) -> Value {
        self.json(&self.report.metaserver)
    }

    /// A standby's certificate as JSON, if it has reported one.
    pub fn standby(&self, metaserver: u16) -> Option<Value> {
        self.standbys.iter().find(|(id, _)| *id == metaserver).map(|(_, facts)| self.json(facts))
    }

    /// A server's certificate as JSON; none if the server is not connected to the metaserver.
    pub fn server(&self, server: ServerId) -> Option<Value> {
        let found = self.report.servers.iter().find(|(id, _)| *id == server);
        found.map(|(_, facts)| self.json(facts))
    }

    /// Every process that has reported its certificate, with its name in `status`.
    pub fn processes(&self) -> impl Iterator<Item = (String, &CertificateValidity)> {
        let standbys = self.standbys.iter().map(|(id, facts)| (format!("standby-{id}"), facts));
        let servers = self.report.servers.iter().map(|(id, facts)| (id.to_string(), facts));
        let sidecars = self.sidecars.iter().map(|(name, facts)| (name.clone(), facts));
        let metaserver = ("metaserver".to_owned(), &self.report.metaserver);
        [metaserver].into_iter().chain(standbys).chain(servers).chain(sidecars)
    }

    pub(super) fn json(&self, facts: &CertificateValidity) -> Value {
        let (own, authority) = self.days(facts);
        json!({
            "days_left": own,
            "ends": rfc3339(facts.ends),
            "authority_days_left": authority,
            "authority_ends": facts.authority_ends.and_then(rfc3339),
            "authorities": (facts.authorities > 0).then_some(facts.authorities),
            "warning": expiry_warning(own, authority),
        })
    }

    /// The days until a process's certificate expires, and until its CA expires.
    pub fn days(&self, facts: &CertificateValidity) -> (i64, Option<i64>) {
        let left = |end| CertificateValidity::days_left(end, self.now);
        (left(facts.ends), facts.authority_ends.map(left))
    }
}

/// The remedy, if a certificate or its CA expires soon. The arguments are the remaining days.
pub fn expiry_warning(own: i64, authority: Option<i64>) -> Option<&'static str> {
    let soon = |days: i64| days < CertificateValidity::DAYS_LEFT_MIN;
    match (soon(own), authority.is_some_and(soon)) {
        // A certificate does not outlive its authority.
        (_, true) => Some("REPLACE the CA, starting with `tandem-certs add-ca`"),
        (true, false) => Some(
            "RENEW with `tandem setup --renew` and the bundles, or with `tandem-certs issue ... \
             --force`; no restart is needed",
        ),
        (false, false) => None,
    }
}

fn rfc3339(second: i64) -> Option<String> {
    OffsetDateTime::from_unix_timestamp(second).ok().map(timestamp)
}
