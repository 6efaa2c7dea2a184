//! Why a process of this version exits instead of joining a running cluster (rule 35).

use tandem_protocol::records::MetaRecord;
use tandem_protocol::row::FormatVersion;

/// The format in a metaserver's rows, unless their settings are still provisional (rule 34).
pub fn confirmed_format(records: &[MetaRecord]) -> Option<FormatVersion> {
    records.iter().find_map(|record| match record {
        MetaRecord::Settings(row) if row.current.version > 0 => Some(row.current.format),
        _ => None,
    })
}

/// `process` is "server" or "metaserver", and `peer` names the process of an earlier version.
/// `format` is that of the cluster, or `None` if that version is older than 0.2.0.
pub fn older_cluster_message(process: &str, peer: &str, format: Option<FormatVersion>) -> String {
    let (cause, step) = match format {
        Some(format) => (
            format!("it is at format {format}, and {peer} runs version 0.2.0"),
            "run `tandem admin finalize-format` before the upgrade",
        ),
        None => {
            (format!("{peer} runs a version before 0.2.0"), "upgrade the cluster to 0.2.0 first")
        }
    };
    format!(
        "this {process} cannot join the running cluster, because {cause}. No data was changed. \
         Start the previous version of this {process} again, and {step}. Or stop the whole \
         cluster, including {peer}, and start all of its processes with this version"
    )
}
