//! `tandem admin`: the commands that back up, scale, configure and repair a cluster.

mod accept_loss;
mod archive;
mod backup;
mod config;
mod debug_bundle;
mod drain;
mod fence;
mod meta;
mod move_primary;
mod moves;
mod rebalance;
mod recover;
mod remove;
mod replace;
mod restart;
mod restore;
mod revive;
mod revoke;
mod servers;
mod set;
mod stop_cluster;
mod undrain;
mod verify_backup;

use tandem_protocol::types::KeySet;

use crate::command::{CommandEntry, Section};

/// Back up, scale, configure and repair the cluster.
///
/// Commands that change or back up the cluster require an admin certificate.
#[derive(Debug, clap::Args)]
#[command(override_usage = "tandem admin [OPTIONS] <COMMAND>")]
pub struct Args {}

const BACKUPS: Section = Section { position: 1, heading: "Backup and restore" };
const SERVERS: Section = Section { position: 2, heading: "Servers" };
const PLACEMENT: Section = Section { position: 3, heading: "Replication and placement" };
const SETTINGS: Section = Section { position: 4, heading: "Settings and security" };
const MAINTENANCE: Section = Section { position: 5, heading: "Maintenance" };
const DISASTER: Section = Section { position: 6, heading: "Disaster recovery (can lose data)" };

pub const COMMANDS: &[CommandEntry] = &[
    CommandEntry::command::<revive::Args>("revive").listed(DISASTER, 4),
    CommandEntry::command::<fence::Args>("fence").listed(DISASTER, 2),
    CommandEntry::command::<recover::Args>("recover").listed(DISASTER, 3),
    CommandEntry::command::<accept_loss::Args>("accept-loss").listed(DISASTER, 1),
    CommandEntry::command::<replace::Args>("replace").listed(SERVERS, 3),
    CommandEntry::command::<drain::Args>("drain").listed(SERVERS, 1),
    CommandEntry::command::<rebalance::Args>("rebalance").listed(PLACEMENT, 1),
    CommandEntry::command::<undrain::Args>("undrain").listed(SERVERS, 2),
    CommandEntry::command::<remove::Args>("remove").listed(SERVERS, 4),
    CommandEntry::group::<servers::Args>("servers", servers::COMMANDS).listed(SERVERS, 5),
    CommandEntry::command::<move_primary::Args>("move-primary").listed(PLACEMENT, 2),
    CommandEntry::command::<set::Args>("set").listed(PLACEMENT, 3),
    CommandEntry::command::<restart::Args>("restart").listed(MAINTENANCE, 2),
    CommandEntry::command::<stop_cluster::Args>("stop-cluster").listed(MAINTENANCE, 4),
    CommandEntry::command::<backup::Args>("backup").listed(BACKUPS, 1),
    CommandEntry::command::<archive::Args>("archive").listed(BACKUPS, 2),
    CommandEntry::command::<restore::Args>("restore").listed(BACKUPS, 4),
    CommandEntry::command::<verify_backup::Args>("verify-backup").listed(BACKUPS, 3),
    CommandEntry::command::<debug_bundle::Args>("debug-bundle").listed(MAINTENANCE, 1),
    CommandEntry::group::<config::Args>("config", config::COMMANDS).listed(SETTINGS, 1),
    CommandEntry::command::<revoke::Args>("revoke").listed(SETTINGS, 2),
    CommandEntry::group::<meta::Args>("meta", meta::COMMANDS).listed(MAINTENANCE, 3),
];

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct KeySets {
    /// Key set number, as shown by `status`.
    #[arg(value_name = "KEYSET")]
    set: Option<u16>,
    /// Apply to all affected key sets.
    #[arg(long)]
    all: bool,
}

impl KeySets {
    /// The selected key set; none with `--all`.
    fn one(&self) -> Option<KeySet> {
        self.set.map(KeySet)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a command that can destroy data does so only with `--accept-loss`.
    //! Method: parse each such command with and without the flag.

    use tandem_protocol::types::{Incarnation, Member, ServerId};

    use crate::parser::testing::{error, parse_line, task};

    #[test]
    fn destructive_commands_require_consent() {
        assert!(error("admin revive 3").contains("--accept-loss"));
        assert!(parse_line("admin revive --accept-loss").is_err());
        assert!(parse_line("admin revive --all --accept-loss").is_ok());
        assert!(parse_line("admin fence s2").is_err());
        assert!(parse_line("admin recover 3 --accept-loss").is_err(), "--from is required");
        for line in ["admin fence s2.7", "admin recover 3 --from 1", "admin stop-cluster"] {
            assert!(task(line).contains("accept_loss: false"), "{line}");
            assert!(task(&format!("{line} --accept-loss")).contains("accept_loss: true"), "{line}");
        }
    }

    #[test]
    fn servers_and_members_are_parsed_as_status_prints_them() {
        let member = Member { server: ServerId(2), incarnation: Incarnation(7) };
        assert!(task("admin fence s2.7").contains(&format!("member: {member:?}")));
        let recover = task("admin recover 3 --from s1");
        assert_eq!(recover, task("admin recover 3 --from 1"));
        assert!(recover.contains("set: Some(3)"), "{recover}");
        assert!(recover.contains(&format!("from: {:?}", ServerId(1))), "{recover}");
    }
}
