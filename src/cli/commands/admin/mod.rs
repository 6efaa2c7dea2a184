//! `tandem admin`: the commands that back up, scale, configure and repair a cluster.

mod accept_loss;
mod archive;
mod backup;
mod config;
mod debug_bundle;
mod drain;
mod fence;
mod finalize_format;
mod meta;
mod move_primary;
mod move_replica;
mod moves;
mod raise;
mod rebalance;
mod recover;
mod remove;
mod replace;
mod restart;
mod restore;
mod revive;
mod revoke;
mod scrub;
mod servers;
mod set;
mod stop_cluster;
mod undrain;
mod verify_backup;

use tandem_protocol::types::KeySet;

use crate::command::CommandEntry;
use crate::parser::values;

/// Back up, scale, configure and repair the cluster.
///
/// Commands that change or back up the cluster require an admin certificate.
#[derive(Debug, clap::Args)]
#[command(override_usage = "tandem admin [OPTIONS] <COMMAND>")]
pub struct Args {}

const BACKUPS: &str = "Backup and restore";
const SERVERS: &str = "Servers";
const PLACEMENT: &str = "Replication and placement";
const SETTINGS: &str = "Settings and security";
const MAINTENANCE: &str = "Maintenance";
const DISASTER: &str = "Disaster recovery (can lose data)";

pub const COMMANDS: &[CommandEntry] = &[
    CommandEntry::command::<backup::Args>("backup").under(BACKUPS),
    CommandEntry::command::<archive::Args>("archive").under(BACKUPS),
    CommandEntry::command::<verify_backup::Args>("verify-backup").under(BACKUPS),
    CommandEntry::command::<restore::Args>("restore").under(BACKUPS).in_namespaces(),
    CommandEntry::command::<drain::Args>("drain").under(SERVERS),
    CommandEntry::command::<undrain::Args>("undrain").under(SERVERS),
    CommandEntry::command::<replace::Args>("replace").under(SERVERS),
    CommandEntry::command::<remove::Args>("remove").under(SERVERS),
    CommandEntry::group::<servers::Args>("servers", servers::COMMANDS).under(SERVERS),
    CommandEntry::command::<rebalance::Args>("rebalance").under(PLACEMENT),
    CommandEntry::command::<move_replica::Args>("move").under(PLACEMENT),
    CommandEntry::command::<move_primary::Args>("move-primary").under(PLACEMENT),
    CommandEntry::command::<set::Args>("set").under(PLACEMENT),
    CommandEntry::group::<config::Args>("config", config::COMMANDS).under(SETTINGS),
    CommandEntry::command::<revoke::Args>("revoke").under(SETTINGS),
    CommandEntry::command::<debug_bundle::Args>("debug-bundle").under(MAINTENANCE),
    CommandEntry::command::<scrub::Args>("scrub").under(MAINTENANCE),
    CommandEntry::command::<restart::Args>("restart").under(MAINTENANCE),
    CommandEntry::command::<finalize_format::Args>("finalize-format").under(MAINTENANCE),
    CommandEntry::group::<meta::Args>("meta", meta::COMMANDS).under(MAINTENANCE),
    CommandEntry::command::<stop_cluster::Args>("stop-cluster").under(MAINTENANCE),
    CommandEntry::command::<accept_loss::Args>("accept-loss").under(DISASTER),
    CommandEntry::command::<fence::Args>("fence").under(DISASTER),
    CommandEntry::command::<recover::Args>("recover").under(DISASTER),
    CommandEntry::command::<revive::Args>("revive").under(DISASTER),
];

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub struct KeySets {
    /// Key set number, as shown by `status`.
    #[arg(value_name = "KEYSET", value_parser = values::key_set)]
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
        assert!(error("admin scrub --discard-damaged").contains("--accept-loss"));
        assert!(parse_line("admin fence s2").is_err());
        assert!(parse_line("admin recover 3 --accept-loss").is_err(), "--from is required");
        for line in ["admin fence s2.7", "admin recover 3 --from 1", "admin stop-cluster"] {
            assert!(task(line).contains("accept_loss: false"), "{line}");
            assert!(task(&format!("{line} --accept-loss")).contains("accept_loss: true"), "{line}");
        }
    }

    #[test]
    fn set_accepts_only_known_settings_with_valid_values() {
        assert!(task("admin set replicas=3").contains("Replicas(3)"));
        assert!(task("admin set min-token=18446744073709551615").contains("MinToken(1844"));
        assert!(task("admin set replicas=ALL").contains("Everywhere"));
        assert!(task("admin set min_write_copies=2").contains("MinWriteCopies(2)"));
        assert!(error("admin set min-write-copies=0").contains("at least 1"));
        assert!(error("admin set replicas=0").contains("replicas=N with N at least 1"));
        assert!(error("admin set min-token=-1").contains("min-token=N"));
        assert!(error("admin set color=3").contains("replicas=N or min-token=N"));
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
