//! The section of the status about the format version.

use tandem_protocol::message::{FormatBlocker, FormatStatus};
use tandem_protocol::row::FormatVersion;

/// The version and, if there is a later one, whether the cluster can be finalized.
pub fn line(status: &FormatStatus) -> String {
    let (version, latest) = (status.version, FormatVersion::LATEST);
    if version == latest {
        format!("format: {version}\n")
    } else if status.can_finalize() {
        format!(
            "format: {version}; all processes support format {latest}. Run `tandem admin \
             finalize-format` once you no longer need to roll back\n"
        )
    } else {
        format!("format: {version}; cannot be finalized yet: {}\n", listed(&status.blockers))
    }
}

pub fn listed(blockers: &[FormatBlocker]) -> String {
    blockers.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
