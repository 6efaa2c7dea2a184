//! Finds the sidecars that cannot exchange messages, although they have one identity (rule 73).

use std::collections::BTreeMap;

use tandem_protocol::database::Database;
use tandem_protocol::message::ChannelMismatch;

/// Takes the holder of each sidecar's certificate, its channel database and its host.
pub fn mismatches<'a>(
    sidecars: impl Iterator<Item = (&'a str, Database, &'a str)>,
) -> Vec<ChannelMismatch> {
    let mut identities = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (holder, database, host) in sidecars {
        let first = identities.entry(holder).or_default().entry(database.index()).or_insert(host);
        *first = host.min(first);
    }
    let differing = identities.into_iter().filter(|(_, hosts)| hosts.len() > 1);
    let describe = |(holder, hosts): (&str, BTreeMap<u8, &str>)| ChannelMismatch {
        identity: holder.to_owned(),
        hosts: hosts.into_iter().map(|(database, host)| (database, host.to_owned())).collect(),
    };
    differing.map(describe).collect()
}

#[cfg(test)]
mod tests {
    //! Goal: only running sidecars of one identity are compared, if they say what they use.
    //! Method: sidecars of two clients report to a table.

    use tandem_protocol::message::{Access, SidecarId, SidecarReport, SidecarRequest};
    use tandem_protocol::time::Time;

    use super::super::{SILENCE_MAX, SidecarCaller, SidecarTable};
    use super::*;

    fn report(table: &mut SidecarTable, holder: &str, id: u64, database: Option<usize>) {
        let caller = SidecarCaller { holder: holder.to_owned(), client: None };
        let report = Box::new(SidecarReport { host: format!("web-{id}"), ..Default::default() });
        let (id, profile) = (SidecarId(id), Box::default());
        table.answer(Time(0), &caller, SidecarRequest::Report { id, report, profile }, |_| false);
        if let Some(database) = database.map(|number| Database::ALL[number]) {
            table.answer(
                Time(0),
                &caller,
                SidecarRequest::ChannelDatabase { id, database },
                |_| false,
            );
        }
    }

    #[test]
    fn sidecars_of_one_identity_must_agree() {
        let mut table = SidecarTable::new(0);
        table.on_access(&Access::default());
        report(&mut table, "shop", 1, Some(1));
        report(&mut table, "shop", 2, Some(1));
        report(&mut table, "blog", 3, Some(2));
        // Version 0.2.0 does not report its channel database.
        report(&mut table, "shop", 4, None);
        assert_eq!(table.channel_mismatches(), []);

        report(&mut table, "shop", 5, Some(0));
        report(&mut table, "shop", 5, None);
        let hosts = vec![(0, "web-5".to_owned()), (1, "web-1".to_owned())];
        assert_eq!(
            table.channel_mismatches(),
            [ChannelMismatch { identity: "shop".into(), hosts }]
        );
        table.on_time(Time(0) + SILENCE_MAX);
        assert_eq!(table.channel_mismatches(), []);
    }
}
