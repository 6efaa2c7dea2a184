//! The section of the status about the cluster settings.

use std::fmt::Write;

use tandem_protocol::message::SettingsStatus;

/// The warnings about the active metaserver's file, if there are any.
pub fn table(status: &SettingsStatus) -> String {
    let (mut text, version) = (String::new(), status.version);
    // Writing to a string does not fail.
    if let Some(error) = &status.file_error {
        let _ = writeln!(
            text,
            "WARNING: the metaserver rejected its cluster.toml, and version {version} of the \
             settings stays in effect: {error}"
        );
    } else if status.file_differences > 0 {
        let _ = writeln!(
            text,
            "WARNING: the metaserver's cluster.toml differs from version {version} of the \
             settings, which is in effect. `tandem admin config diff FILE` lists the differences; \
             apply the file with `tandem admin config apply FILE`, or make the same changes in the \
             file"
        );
    }
    text
}
